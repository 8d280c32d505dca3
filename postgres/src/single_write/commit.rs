//! Commits a transaction that contains its outcomes, and begins the next one in the same round trip.
//!
//! The server runs every pipelined statement, even after an earlier one has failed. If that was before the `COMMIT`, the
//! `COMMIT` rolls back, and the next transaction is rolled back in turn. If the `COMMIT` itself fails, no transaction
//! follows it, and the next insert refuses to run.
//!
//! Invariant: An outcome is never inserted outside its handler's transaction.
//! Tested by `failures_lose_no_message_and_keep_the_key_count_exact`.

use std::pin::pin;
use std::sync::Arc;

use einmal::__private::ENDED_TX;
use einmal::claim::Claim;
use einmal::store::single_write::{Begin, Finish, Finished};
use einmal::{StoreError, StoreErrorKind};
use futures_util::future::OptionFuture;
use tokio_postgres::Error;
use tokio_postgres::error::Severity;
use tokio_postgres::types::Type;

use super::arguments::{FinishArguments, InsertArguments};
use super::begin::mark_inserted;
use super::sql::{NOT_OPEN, NOT_PRIMARY};
use super::uncount;
use crate::begin::{TimeLimits, read_only_error};
use crate::error::classify;
use crate::pipeline::{ReadyStatement, pipeline};
use crate::store::StoreInner;
use crate::tx::PostgresTx;

/// The transaction that is begun with the commit.
struct Next<'a> {
    first: &'a Claim,
    begin: Begin<'a>,
    arguments: InsertArguments<'a>,
    lock_timeout: String,
}

impl<'a> Next<'a> {
    /// Returns `None` unless `begin` can take over the connection of `tx`, and nobody else needs it.
    fn new(store: &StoreInner, tx: &PostgresTx, begin: Begin<'a>) -> Option<Self> {
        let first = begin.keys.first()?.claim;
        let limits = TimeLimits::new(first, begin.time_limit).with_locks().within(&tx.client.server);
        let can_follow = store.has_session_state()
            && tx.client.time_limits == Some(limits)
            && !store.suspects.has(&first.key)
            && store.connections.may_keep(&tx.client)
            && tx.client.try_chain();
        can_follow.then(|| Self {
            first,
            begin,
            arguments: InsertArguments::new(first, &begin),
            lock_timeout: limits.lock.to_string(),
        })
    }
}

pub(super) async fn commit(
    store: &Arc<StoreInner>,
    mut tx: PostgresTx,
    finish: Finish<'_>,
) -> Result<Finished<PostgresTx>, StoreError> {
    let misuse = |message: &str| Err(StoreError::new(StoreErrorKind::Misuse, message));
    let Some(inserted_at) = tx.inserted_at.filter(|_| Arc::ptr_eq(&tx.store, store)) else {
        return misuse("the transaction was not begun with its outcomes in this store");
    };
    tx.prepare_commit();
    let arguments = FinishArguments::new(store, finish.completed, inserted_at.elapsed());
    let next = finish.next.filter(|_| tx.postponed.is_empty()).and_then(|begin| Next::new(store, &tx, begin));
    let response = {
        let send = pin!(send(&tx, &arguments, finish.unused, next.as_ref()));
        tx.send_changes_then(store.connections.with_timeout(send)).await
    };
    let (failure, is_counted) = match response {
        Ok(Ok(has_begun_next)) => {
            store.remember_committed(finish.completed);
            let Some(Next { first, begin, .. }) = next else {
                return tx.end(Ok(()), None).await.map(|_| Finished::Committed(None));
            };
            tx.reuse_for(first);
            mark_inserted(&mut tx, first, &begin);
            return Ok(Finished::Committed(has_begun_next.then_some(tx)));
        }
        Ok(Err(error)) => {
            // After a fatal error or a lost connection, the transaction may have been committed.
            let is_rolled_back =
                error.as_db_error().and_then(|db| db.parsed_severity()) == Some(Severity::Error);
            (classify(error), is_rolled_back)
        }
        Err(failure) => match failure.source.as_ref().and_then(Error::code) {
            Some(&NOT_OPEN) => {
                return misuse(&format!("the handler ended its transaction: it {ENDED_TX}"));
            }
            Some(&NOT_PRIMARY) => return Err(read_only_error(&store.connections).error),
            _ => (failure, false),
        },
    };
    let ended = tx.end(Err(failure), None).await;
    if is_counted {
        Box::pin(uncount(store, arguments.completed)).await;
    }
    ended.map(|_| Finished::Conflict)
}

/// Sends all statements, and returns whether `next` was begun. The inner error belongs to the `COMMIT`, and the outer one
/// to a statement before it.
async fn send(
    tx: &PostgresTx,
    arguments: &FinishArguments,
    unused: &[&Claim],
    next: Option<&Next<'_>>,
) -> Result<Result<bool, Error>, Error> {
    let client = &tx.client;
    let statements = &tx.store.outcomes;
    let pooler = tx.store.connections.pooler;
    let (sql, params) = arguments.statement(statements);
    let finish = ReadyStatement::new(client, pooler, sql, &params).await?;
    let insert = next.map(|next| next.arguments.statement(statements, &next.lock_timeout));
    let (commit, insert) = match &insert {
        Some((sql, params)) => {
            ("COMMIT AND CHAIN", Some(ReadyStatement::new(client, pooler, sql, params).await?))
        }
        None => ("COMMIT", None),
    };
    let delete = async {
        if unused.is_empty() {
            return Ok(0);
        }
        // This is not prepared, because its plan could keep a sequential scan from when the table was small.
        let keys: Vec<_> = unused.iter().map(|claim| claim.key.encode()).collect();
        client.execute_typed(&statements.delete_unused, &[(&keys, Type::BYTEA_ARRAY)]).await
    };
    let commit = pipeline(
        client.batch_execute(commit),
        OptionFuture::from(insert.as_ref().map(ReadyStatement::execute)),
    );
    let (_, finished) = pipeline(delete, pipeline(finish.execute(), commit)).await?;
    let (_, committed) = finished?;
    Ok(committed.map(|((), inserted)| matches!(inserted, Some(Ok(_)))))
}
