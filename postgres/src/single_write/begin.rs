//! Begins a transaction on the store's own pool and inserts its outcomes, in one round trip.

use std::pin::pin;
use std::sync::Arc;

use einmal::claim::Claim;
use einmal::store::single_write::Begin;
use tokio::time::Instant;

use super::arguments::InsertArguments;
use super::sql::needs_claim;
use crate::begin::Opening;
use crate::error::{CallError, classify};
use crate::pipeline::ReadyStatement;
use crate::store::StoreInner;
use crate::tx::PostgresTx;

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
    let inserted = connections
        .with_timeout(pin!(async {
            let insert = ReadyStatement::new(&opening.client, connections.pooler, sql, &params).await?;
            opening.begin_then(&insert).await
        }))
        .await?;
    match inserted {
        Ok(_) => {
            let mut tx = PostgresTx::new(store, opening.into_client(), first, is_suspect);
            mark_inserted(&mut tx, first, &begin);
            Ok(Some(tx))
        }
        Err(error) if !error.code().is_some_and(|state| needs_claim(state.code())) => {
            connections.observe_error(&error);
            Err(classify(error))
        }
        Err(_) => {
            opening.roll_back(store).await?;
            Ok(None)
        }
    }
}

/// Records that the outcomes of `begin` were inserted in `tx`.
pub(super) fn mark_inserted(tx: &mut PostgresTx, first: &Claim, begin: &Begin<'_>) {
    tx.inserted_at = Some(Instant::now());
    tx.start_heartbeat(first, begin.time_limit);
}
