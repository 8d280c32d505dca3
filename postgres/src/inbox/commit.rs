//! Commits a transaction on the user's pool after its last statement, the *check*.
//!
//! With sqlx, the check and the commit are one request. Nobody reads the check's rows before the commit runs, so it
//! refuses by raising an error. Such a request can't have parameters, and its text, with the keys, can reach the logs of
//! the client and the server. An outcome that has a result therefore takes two requests.
//!
//! The check of an ordinary claim also removes the queue entries that its handlers have finished.
//!
//! Invariants:
//!
//! - A claim that is no longer held commits nothing.
//!   Tested by `lost_claim_stops_the_commit_in_its_own_request`.
//! - No statement's text contains a result.
//!   Tested by `result_is_sent_as_a_parameter`.
//! - An entry is removed with its outcome or not at all.
//!   Tested by `entry_is_removed_only_with_its_outcome`.
//! - At `READ COMMITTED`, the removal takes no request of its own.
//!   Tested by `job_is_removed_in_the_statement_of_its_outcome`.

use std::sync::atomic::Ordering;

use einmal::StoreError;
use einmal::claim::{SettleRequest, Transition};
use einmal::store::queue::QueueChanges;
use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;
use scopeguard::ScopeGuard;

use super::errors::explain;
use super::spares::Turn;
use super::{ClientError, Inbox, TxPool};
use crate::begin::next_in_lane;
use crate::commit::{NOT_HELD, arguments, confirm_refusal};
use crate::error::is_contended;
use crate::handler_error::with_role_remedy;
use crate::queue::attach::AttachArguments;

/// The statement that failed in a request that ends with a commit.
pub(super) enum Failed<E> {
    Check(E),
    Commit(E),
}

/// The result of [`Inbox::check_and_commit`].
pub(super) enum Joined<P: TxPool> {
    Sent(Result<(), Failed<P::Error>>),
    /// The statements need separate requests, so the transaction is still open.
    NotSent(P::Tx),
}

impl<P: TxPool> Inbox<P> {
    /// Sends `sql`, which is a check followed by `COMMIT AND CHAIN`, as one request.
    pub(super) async fn check_and_commit(&self, tx: P::Tx, sql: &str, turn: Option<Turn>) -> Joined<P> {
        let mut tx = self.hold(tx);
        let sent = match P::__private_execute_each(&mut tx, sql) {
            Some(results) => Some((self.chain(turn), read_results(results).await)),
            None => None,
        };
        let Some((chain, sent)) = sent else { return Joined::NotSent(ScopeGuard::into_inner(tx)) };
        if sent.is_ok() {
            self.pass_on(ScopeGuard::into_inner(tx), chain);
        }
        Joined::Sent(sent)
    }

    /// Writes `requests` of ordinary claims and `removals`, which add no entries. Commits if all requests apply.
    pub(super) async fn commit_requests(
        &self,
        tx: P::Tx,
        requests: &[SettleRequest],
        removals: &[QueueChanges],
    ) -> Result<bool, StoreError> {
        let mut params = Vec::from(arguments(&self.store.inner, requests).text_params());
        let settle = if removals.is_empty() {
            &self.sql.settle
        } else {
            let [.., queues, orders, numbers, owners] =
                AttachArguments::new(removals.iter().map(|changes| (1, changes))).text_params();
            params.extend([queues, orders, numbers, owners]);
            &self.sql.settle_and_remove
        };
        let joined = if self.may_join_commit(requests) {
            self.check_and_commit(tx, &settle.and_commit(&params), turn(requests)).await
        } else {
            Joined::NotSent(tx)
        };
        let committed = match joined {
            Joined::NotSent(tx) => {
                return self.commit_after(tx, requests, &settle.with_params, &params).await;
            }
            Joined::Sent(Ok(())) => Ok(true),
            Joined::Sent(Err(Failed::Check(error))) if is_not_held::<P>(&error) => Ok(false),
            Joined::Sent(Err(Failed::Check(error) | Failed::Commit(error))) => Err(error),
        };
        self.conclude(requests, committed).await
    }

    /// Postponed removals need statements around the commit. After a handler's own commit, the client may not know that
    /// a transaction is open, and would then not end the chained one.
    fn may_join_commit(&self, requests: &[SettleRequest]) -> bool {
        let has_no_content = |request: &SettleRequest| {
            matches!(request.verb, Transition::Complete { result: None } | Transition::Started)
        };
        requests.iter().all(has_no_content)
            && !self.postpones_removals.load(Ordering::Relaxed)
            && !self.expects_handler_commits.load(Ordering::Relaxed)
    }

    /// Runs the check `sql`, and commits unless that refuses `requests`.
    pub(super) async fn commit_after(
        &self,
        tx: P::Tx,
        requests: &[SettleRequest],
        sql: &str,
        params: &[String],
    ) -> Result<bool, StoreError> {
        let mut tx = self.hold(tx);
        let committed = match P::execute(&mut tx, sql, params).await {
            Ok(1) => self.commit_and_remove(ScopeGuard::into_inner(tx), turn(requests)).await.map(|()| true),
            checked => {
                drop(tx);
                match checked {
                    Err(error) if !is_not_held::<P>(&error) => Err(error),
                    _ => Ok(false),
                }
            }
        };
        self.conclude(requests, committed).await
    }

    /// Records a commit, or finds out why it failed. `committed` is `Ok(false)` if the check refused `requests`.
    async fn conclude(
        &self,
        requests: &[SettleRequest],
        committed: Result<bool, P::Error>,
    ) -> Result<bool, StoreError> {
        let key = requests.first().map(|first| &first.claim.key);
        match committed.map_err(|error| explain::<P>(&error)) {
            Ok(true) => {
                if let Some(key) = key {
                    self.store.inner.suspects.remove(key);
                    self.store.inner.remember_committed(requests);
                }
                Ok(true)
            }
            Ok(false) => confirm_refusal(&self.store, requests).await.map(|()| false),
            Err(ClientError::Server { state, .. }) if is_contended(&state) => Ok(false),
            Err(error) => Err(with_role_remedy(self.error(key, &error))),
        }
    }
}

fn turn(requests: &[SettleRequest]) -> Option<Turn> {
    requests.first().map(|first| Turn { ending: first.claim.token, next: next_in_lane(requests) })
}

async fn read_results<E>(mut results: BoxStream<'_, Result<(), E>>) -> Result<(), Failed<E>> {
    results.try_next().await.map_err(Failed::Check)?;
    results.try_collect().await.map_err(Failed::Commit)
}

fn is_not_held<P: TxPool>(error: &P::Error) -> bool {
    matches!(P::explain(error), ClientError::Server { state, .. } if state == NOT_HELD.code())
}
