//! Begins a transaction above `READ COMMITTED` under ordinary claims.
//!
//! The commit cannot update a record that a renewal has changed since the snapshot. So the first statement locks the
//! records, and renewals skip them.

use std::pin::pin;
use std::time::Duration;

use einmal::StoreError;
use einmal::claim::Claim;

use crate::begin::Opening;
use crate::error::{CallError, Cause, classify};
use crate::pipeline::ReadyStatement;
use crate::session::PooledSession;
use crate::single_write::arguments::LockArguments;
use crate::store::StoreInner;

/// Returns a connection whose transaction has locked the records of the claims, or `None` if one of them is not held.
pub(crate) async fn begin_with_locks(
    store: &StoreInner,
    first: &Claim,
    others: &[&Claim],
    time_limit: Duration,
    new_connection: bool,
) -> Result<Option<PooledSession>, CallError> {
    let connections = &store.connections;
    let arguments = LockArguments::new(first, others);
    let sql = &store.outcomes.lock_claims;
    let params = arguments.params();
    let opening = Opening::with_locks(store, first, time_limit, new_connection).await?.numbered(store);
    let not_held = connections
        .with_timeout(pin!(async {
            opening
                .begin_then(&ReadyStatement::new(&opening.client, connections.pooler, sql, &params).await?)
                .await
        }))
        .await?;
    match not_held.inspect_err(|error| connections.observe_error(error)).map_err(classify) {
        Ok(0) => Ok(Some(opening.into_client())),
        Ok(_) => opening.roll_back(store).await.map(|()| None),
        Err(failure) if failure.cause == Cause::Contended => {
            opening.roll_back(store).await?;
            Err(CallError {
                error: StoreError::conflict("the claim's record changed as its transaction began"),
                ..failure
            })
        }
        Err(failure) => Err(failure),
    }
}
