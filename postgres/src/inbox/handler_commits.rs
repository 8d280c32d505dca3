//! Stores the outcome of a handler that has committed its transaction itself under an ordinary claim, as on a retry.
//!
//! The final check can't tell that commit from a rollback, and refusing it would repeat the writes on every retry. So
//! once a handler has ended a transaction, each later transaction stores its claim's token in a session setting, which
//! survives only a commit. Other programs get neither the setting nor its round trips, and behind a pooler nobody does.
//!
//! Invariant: If the transaction that Einmal began was rolled back, no outcome is stored.
//! Tested by `commit_under_an_ordinary_claim_is_not_repeated`.

use std::sync::atomic::Ordering;

use einmal::StoreError;
use einmal::claim::Claim;
use scopeguard::ScopeGuard;

use super::begin::pause_timeouts;
use super::errors::explain;
use super::single_write::bytea;
use super::{Inbox, TxPool};

const MARK: &str =
    "SELECT set_config('einmal.committed_token', $1, false), set_config('einmal.committed_key', $2, false)";
/// Selects a row if the transaction with the token `$1` was committed. An empty token stands for any ordinary claim.
const IS_COMMITTED: &str = "SELECT 1 FROM current_setting('einmal.committed_token', true) token
    WHERE current_setting('einmal.tx', true) IS DISTINCT FROM 'open' AND token <> '' AND $1::text IN ('', token)";
/// The settings outlive their claim, and the connection's next transaction can be the user's own.
const IS_STILL_CLAIMED: &str =
    "SELECT 1 FROM @@records WHERE key = current_setting('einmal.committed_key')::bytea
    AND token = current_setting('einmal.committed_token')::bytea AND state = @STATE_RUNNING";
const ACCEPT: &str = "SELECT set_config('einmal.tx', 'open', true), set_config('idle_in_transaction_session_timeout', $1, true)";

fn token_and_key(claim: Option<&Claim>) -> [String; 2] {
    claim.map(|claim| [bytea(claim.token.as_bytes()), bytea(&claim.key.encode())]).unwrap_or_default()
}

impl<P: TxPool> Inbox<P> {
    pub(super) fn expect_handler_commits(&self) {
        self.expects_handler_commits.store(self.store.inner.has_session_state(), Ordering::Relaxed);
    }

    /// Marks a new transaction. `claim` is `None` unless the transaction belongs to a single, ordinary claim.
    pub(super) async fn mark(&self, tx: P::Tx, claim: Option<&Claim>) -> Result<P::Tx, StoreError> {
        let mut tx = self.hold(tx);
        if self.expects_handler_commits.load(Ordering::Relaxed) {
            self.execute(&mut tx, MARK, &token_and_key(claim)).await?;
            pause_timeouts::<P>(&mut tx);
        }
        Ok(ScopeGuard::into_inner(tx))
    }

    /// Begins a transaction for the outcome and the queue changes, if the handler has committed the previous one. It
    /// passes the final check only after a call with the right `claim`.
    pub(super) async fn resume(&self, tx: &mut P::Tx, claim: Option<&Claim>) -> Result<(), StoreError> {
        if !self.expects_handler_commits.load(Ordering::Relaxed) {
            return Ok(());
        }
        let [token, _] = token_and_key(claim);
        if self.execute(tx, IS_COMMITTED, &[token]).await? > 0
            && self.execute(tx, &self.store.inner.names.render(IS_STILL_CLAIMED), &[]).await? > 0
        {
            self.execute(tx, "BEGIN", &[]).await?;
            if let Some(claim) = claim {
                self.execute(tx, ACCEPT, &[claim.rules.lease.as_millis().to_string()]).await?;
            }
        }
        Ok(())
    }

    /// Runs a statement that waits for no lock, so that it can have the store's timeout.
    pub(super) async fn execute(
        &self,
        tx: &mut P::Tx,
        sql: &str,
        params: &[String],
    ) -> Result<u64, StoreError> {
        let response = self.store.inner.connections.in_time(P::execute(tx, sql, params)).await;
        response.map_err(|failure| failure.error)?.map_err(|error| self.error(None, &explain::<P>(&error)))
    }
}
