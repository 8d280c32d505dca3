//! Transactions above `READ COMMITTED` on the user's pool.
//!
//! Such a transaction cannot update a row that changed after its snapshot. So it locks its claims' rows in its first
//! statement, which keeps renewals from changing them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use einmal::StoreError;
use einmal::store::queue::QueueChanges;
use scopeguard::ScopeGuard;

use super::begin::Attempt;
use super::errors::explain;
use super::spares::Turn;
use super::statements::bytea_array;
use super::{Inbox, TxPool};
use crate::durability::preserve_commit_level;
use crate::isolation::Isolation;
use crate::queue::attach::AttachArguments;
use crate::single_write::arguments::LockArguments;

/// Adds to the transaction's [postponed](crate::isolation::postponed) removals. A setting of the session holds them,
/// because a client's transaction type has no field for them.
const POSTPONE_REMOVALS: &str = "SELECT set_config('einmal.removals', (
        CASE current_setting('einmal.has_removals', true) WHEN 'on' THEN current_setting('einmal.removals') ELSE '[]' END::jsonb
        || (SELECT jsonb_agg(r) FROM unnest($1::text::text[], $2::text::int8[], $3::text::int8[]) r (queue, ordering, number))
    )::text, false), set_config('einmal.has_removals', 'on', true)
    WHERE current_setting('einmal.tx', true) = 'open'";
const HAS_REMOVALS: &str = "SELECT 1 WHERE current_setting('einmal.has_removals', true) = 'on'";
/// The idle timeout releases the queue's locks if this process freezes before the commit.
const REMOVE: &str = "SELECT set_config('idle_in_transaction_session_timeout', '10s', true), @@queue_attach(
        '{}', '{}', '{}', '{}', '{}', '{}', array_agg(r.queue), array_agg(r.ordering), array_agg(r.number), array_agg(1), '{t}'
    ) FROM jsonb_to_recordset(current_setting('einmal.removals')::jsonb) r (queue text, ordering int8, number int8)";

/// Returns the isolation level of `tx`.
pub(super) async fn read_level<P: TxPool>(tx: &mut P::Tx) -> Result<Isolation, P::Error> {
    let has_level = "SELECT 1 WHERE upper(current_setting('transaction_isolation') COLLATE \"C\") = $1";
    for level in [Isolation::Serializable, Isolation::RepeatableRead] {
        if P::execute(tx, has_level, &[level.sql().to_owned()]).await? > 0 {
            return Ok(level);
        }
    }
    Ok(Isolation::ReadCommitted)
}

/// Returns the default level of the pool's transactions, or `None` if it can't begin one.
pub(super) async fn pool_default<P: TxPool>(pool: Arc<P>, timeout: Duration) -> Option<Isolation> {
    // This is a task, because a client must not be cancelled during `BEGIN`.
    let read = tokio::spawn(async move { read_level::<P>(&mut pool.begin().await?).await });
    tokio::time::timeout(timeout, read).await.ok()?.ok()?.ok()
}

impl<P: TxPool> Inbox<P> {
    pub(super) fn locks_claims(&self) -> bool {
        self.store.inner.isolation > Isolation::ReadCommitted
    }

    /// Begins a transaction that has locked the rows of `claims`. Returns `None` if a claim is no longer held.
    pub(super) async fn begin_with_locked_claims(
        &self,
        claims: LockArguments<'_>,
        attempt: Attempt,
    ) -> Result<Option<P::Tx>, StoreError> {
        let params = vec![bytea_array(&claims.keys), bytea_array(&claims.tokens)];
        match self.begin_with_locks(|sql| &sql.lock_claims, params, attempt).await? {
            Some((tx, lost_claims)) => Ok((lost_claims == 0).then_some(tx)),
            None => {
                Err(StoreError::conflict("the claim or the connection changed while the transaction began"))
            }
        }
    }

    /// Moves the removals of finished jobs from `all_changes` into the session, if they must follow the commit.
    pub(super) async fn postpone_removals(
        &self,
        tx: &mut P::Tx,
        all_changes: &mut [QueueChanges],
    ) -> Result<(), StoreError> {
        let removal =
            |changes: &QueueChanges| QueueChanges { entries: Arc::default(), done: changes.done.clone() };
        let finished = all_changes.iter().filter(|changes| self.locks_claims() && changes.done.is_some());
        let removals: Vec<_> = finished.map(removal).collect();
        if removals.is_empty() {
            return Ok(());
        }
        let [.., queues, orders, numbers, _] =
            AttachArguments::new(removals.iter().map(|changes| (1, changes))).text_params();
        self.postpones_removals.store(true, Ordering::Relaxed);
        if self.execute_queue_statement(tx, POSTPONE_REMOVALS, &[queues, orders, numbers]).await? > 0 {
            all_changes.iter_mut().for_each(|changes| changes.done = None);
        }
        Ok(())
    }

    /// Commits `tx`, and then runs its postponed removals.
    pub(super) async fn commit_and_remove(&self, tx: P::Tx, turn: Option<Turn>) -> Result<(), P::Error> {
        let mut tx = self.hold(tx);
        if !self.postpones_removals.load(Ordering::Relaxed)
            || P::execute(&mut tx, HAS_REMOVALS, &[]).await? == 0
        {
            return self.send_commit(ScopeGuard::into_inner(tx), turn).await;
        }
        // A chained transaction stays in the same session, also behind a pooler.
        P::execute(&mut tx, "COMMIT AND CHAIN", &[]).await?;
        let remove = async move {
            P::execute(&mut tx, "SET TRANSACTION ISOLATION LEVEL READ COMMITTED", &[]).await?;
            P::execute(&mut tx, &preserve_commit_level(&self.store.inner.names.render(REMOVE)), &[]).await?;
            // A chain would keep the lowered level, so no message may inherit it.
            self.send_commit(ScopeGuard::into_inner(tx), None).await
        };
        if let Err(error) = remove.await {
            tracing::warn!(
                error = explain::<P>(&error).to_string(),
                "finished jobs stay in the queue until they are recognised as duplicates"
            );
        }
        Ok(())
    }
}
