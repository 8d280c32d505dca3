//! Transactions above `READ COMMITTED` on the user's pool.
//!
//! Such a transaction cannot update a row that changed after its snapshot. So it locks its claims' rows in its first
//! statement, which keeps renewals from changing them.

use std::sync::Arc;
use std::time::Duration;

use einmal::claim::{SettleRequest, Transition};
use einmal::{DedupStore, StoreError};

use super::statements::bytea_array;
use super::{Inbox, TxPool};
use crate::begin::TimeLimits;
use crate::isolation::Isolation;
use crate::single_write::arguments::LockArguments;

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
        limits: TimeLimits,
        is_retry: bool,
    ) -> Result<Option<P::Tx>, StoreError> {
        let params = vec![bytea_array(&claims.keys), bytea_array(&claims.tokens)];
        match self.begin_with_locks(|sql| &sql.lock_claims, params, limits, is_retry).await? {
            Some((tx, lost_claims)) => Ok((lost_claims == 0).then_some(tx)),
            None => {
                Err(StoreError::conflict("the claim or the connection changed while the transaction began"))
            }
        }
    }

    /// Removes the request that starts the next claim, if the transaction has not locked that claim's row.
    pub(super) fn take_unlocked_start(&self, requests: &mut Vec<SettleRequest>) -> Option<SettleRequest> {
        let is_unlocked = self.locks_claims() && requests.len() > 1;
        requests.pop_if(|last| is_unlocked && last.verb == Transition::Started)
    }

    /// Stores a start after the commit. If that fails, a crash of the next handler goes uncounted, but its commit
    /// still checks its claim.
    pub(super) async fn store_start(&self, start: SettleRequest) {
        if let Some(Err(error)) = self.store.settle_many(vec![start]).await.pop() {
            tracing::debug!(%error, "the start of the next handler was not stored");
        }
    }
}
