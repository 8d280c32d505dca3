//! Stores the outcome of a handler that has committed its transaction itself under an ordinary claim, as on a retry.
//!
//! The final check can't tell that commit from a rollback, and refusing it would repeat the writes on every retry. So
//! once a handler has ended a transaction, each later transaction stores its claim's token in a session setting, which
//! survives only a commit. Other programs get neither the setting nor its round trips, and behind a pooler nobody does.
//!
//! Invariant: After a handler's rollback, no outcome is stored.
//! Tested by `commit_under_an_ordinary_claim_is_not_repeated`.

use std::sync::atomic::Ordering;

use einmal::StoreError;
use einmal::claim::Claim;

use super::begin::pause_timeouts;
use super::errors::explain;
use super::{Inbox, TxPool};
use crate::settle::bytea_literal;

const MARK: &str = "SELECT set_config('einmal.committed', $1, false)";
/// Selects a row if the transaction with the token `$1` was committed. An empty token stands for any ordinary claim.
const IS_COMMITTED: &str = "SELECT 1 WHERE current_setting('einmal.tx', true) IS DISTINCT FROM 'open'
    AND current_setting('einmal.committed', true) <> '' AND $1::text IN ('', current_setting('einmal.committed', true))";
const ACCEPT: &str = "SELECT set_config('einmal.tx', 'open', true)";

fn token(claim: Option<&Claim>) -> [String; 1] {
    [claim.map(|claim| bytea_literal(claim.token.as_bytes())).unwrap_or_default()]
}

impl<P: TxPool> Inbox<P> {
    pub(super) fn expect_handler_commits(&self) {
        self.expects_handler_commits.store(self.store.inner.has_session_state(), Ordering::Relaxed);
    }

    /// Marks a new transaction. `claim` is `None` unless the transaction belongs to a single, ordinary claim.
    pub(super) async fn mark(&self, mut tx: P::Tx, claim: Option<&Claim>) -> Result<P::Tx, StoreError> {
        if self.expects_handler_commits.load(Ordering::Relaxed) {
            self.execute(&mut tx, MARK, &token(claim)).await?;
            pause_timeouts::<P>(&mut tx);
        }
        Ok(tx)
    }

    /// Begins a transaction for the outcome and the queue changes, if the handler has committed the previous one. It
    /// passes the final check only after a call with the right `claim`.
    pub(super) async fn resume(&self, tx: &mut P::Tx, claim: Option<&Claim>) -> Result<(), StoreError> {
        if self.expects_handler_commits.load(Ordering::Relaxed)
            && self.execute(tx, IS_COMMITTED, &token(claim)).await? > 0
        {
            self.execute(tx, "BEGIN", &[]).await?;
            if claim.is_some() {
                self.execute(tx, ACCEPT, &[]).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn execute(
        &self,
        tx: &mut P::Tx,
        sql: &str,
        params: &[String],
    ) -> Result<u64, StoreError> {
        P::execute(tx, sql, params).await.map_err(|error| self.error(None, &explain::<P>(&error)))
    }
}
