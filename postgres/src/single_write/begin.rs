//! Begins a transaction on the store's own pool and inserts its outcomes, in one round trip.

use std::pin::pin;
use std::sync::Arc;

use einmal::claim::Claim;
use einmal::store::single_write::Begin;
use futures_util::future::join;
use tokio::time::Instant;
use tokio_postgres::Error;
use tokio_postgres::types::Type;

use super::arguments::InsertArguments;
use super::sql::needs_claim;
use crate::begin::Opening;
use crate::error::{CallError, classify};
use crate::pipeline::{ReadyStatement, pipeline};
use crate::pool::Param;
use crate::session::Session;
use crate::store::StoreInner;
use crate::tx::PostgresTx;

/// The state of a transaction that contains its outcomes.
#[derive(Clone, Copy)]
pub(crate) struct Inserted {
    pub(super) at: Instant,
    /// Whether the records are flagged for a deferred commit, and no queue changes are attached.
    pub(crate) may_defer: bool,
}

pub(super) async fn begin(
    store: &Arc<StoreInner>,
    begin: Begin<'_>,
) -> Result<Option<PostgresTx>, CallError> {
    let Some(first) = begin.keys.first().map(|first| first.claim) else { return Ok(None) };
    let connections = &store.connections;
    let is_suspect = store.suspects.has(&first.key);
    let opening = Opening::with_locks(store, first, begin.time_limit, is_suspect).await?;
    let arguments = InsertArguments::new(first, &begin);
    let lock_timeout = opening.limits.lock.to_string();
    let (sql, params) = arguments.statement(&store.outcomes, &lock_timeout);
    let (is_in_order, inserted) = connections
        .with_timeout(pin!(async {
            let insert = ReadyStatement::new(&opening.client, connections.pooler, sql, &params).await?;
            let begun = opening.begin_then(&insert);
            let found = is_completed(store, &opening.client, begin.after);
            // The read must run in the transaction's session. It precedes the transaction where that is enough, so that it
            // takes no predicate lock.
            if store.has_session_state() {
                let (found, begun) = join(found, begun).await;
                Ok((found, begun?))
            } else {
                pipeline(begun, found).await.map(|(inserted, found)| (found, inserted))
            }
        }))
        .await?;
    match inserted.and(is_in_order) {
        Ok(true) => {
            let mut tx = PostgresTx::new(store, opening.into_client(), first, is_suspect);
            mark_inserted(&mut tx, first, &begin);
            Ok(Some(tx))
        }
        Err(error) if !error.code().is_some_and(|state| needs_claim(state.code())) => {
            connections.observe_error(&error);
            Err(classify(error))
        }
        _ => {
            opening.roll_back(store).await?;
            Ok(None)
        }
    }
}

/// Records that the outcomes of `begin` were inserted in `tx`.
pub(super) fn mark_inserted(tx: &mut PostgresTx, first: &Claim, begin: &Begin<'_>) {
    tx.inserted = Some(Inserted { at: Instant::now(), may_defer: begin.may_defer });
    tx.start_heartbeat(first, begin.time_limit);
}

/// Returns whether the completion of `claim` exists. The statement is not prepared, because its plan could keep a
/// sequential scan from when the table was small.
async fn is_completed(store: &StoreInner, session: &Session, claim: Option<&Claim>) -> Result<bool, Error> {
    let Some(claim) = claim else { return Ok(true) };
    let params: [Param<'_>; 2] =
        [(&claim.key.encode(), Type::BYTEA), (&claim.token.as_bytes().as_slice(), Type::BYTEA)];
    Ok(!Box::pin(session.query_typed(&store.outcomes.find_completion, &params)).await?.is_empty())
}
