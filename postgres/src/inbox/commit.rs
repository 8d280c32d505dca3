//! Commits a transaction on the user's pool after its last statement, the *check*.
//!
//! With sqlx, the check and the commit are one request. Nobody reads the check's rows before the commit runs, so it
//! refuses by raising an error. Such a request can't have parameters, and its text, with the keys, can reach the logs of
//! the client and the server. An outcome that has a result therefore takes two requests.
//!
//! The check of an ordinary claim also removes the queue entries that its handlers have finished. The request of a single
//! write can also insert the outcome of the next message, whose transaction then needs no request before its handler.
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
//! - The next message's insert can't fail a commit.
//!   Tested by `commit_succeeds_whatever_keeps_its_successor_from_beginning`.

use std::sync::atomic::Ordering;

use einmal::StoreError;
use einmal::claim::{SettleRequest, Transition};
use einmal::store::queue::QueueChanges;
use einmal::store::single_write::Begin;
use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;
use scopeguard::ScopeGuard;

use super::errors::explain;
use super::functions::complete_params;
use super::spares::Turn;
use super::statements::Settle;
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

/// What a request that has committed leaves on its connection.
enum Chained {
    Empty,
    /// The transaction has the next message's outcome.
    Begun,
    Failed,
}

/// The result of [`Inbox::check_and_commit`].
pub(super) enum Joined<P: TxPool> {
    /// A commit that succeeds returns the next message's transaction, if it has begun that.
    Sent(Result<Option<P::Tx>, Failed<P::Error>>),
    /// The statements need separate requests, so the transaction is still open.
    NotSent(P::Tx),
}

impl<P: TxPool> Inbox<P> {
    /// Sends `sql`, which is a check followed by `COMMIT AND CHAIN`, as one request. If the connection may pass on, the
    /// request also begins `next`.
    pub(super) async fn check_and_commit(
        &self,
        tx: P::Tx,
        mut sql: String,
        turn: Option<Turn>,
        next: Option<Begin<'_>>,
    ) -> Joined<P> {
        let mut tx = self.hold(tx);
        let chain = self.chain(turn);
        if let Some(begin) = next.filter(|_| chain.is_some()).and_then(|next| self.begin_write(&next)) {
            sql.extend(["; ", &begin]);
        }
        let sent = match P::__private_execute_each(&mut tx, &sql) {
            Some(results) => Some(read_results(results).await),
            None => None,
        };
        let Some(sent) = sent else { return Joined::NotSent(ScopeGuard::into_inner(tx)) };
        Joined::Sent(sent.map(|chained| match chained {
            Chained::Begun => {
                self.record_successor(chain);
                Some(ScopeGuard::into_inner(tx))
            }
            Chained::Empty => {
                self.pass_on(ScopeGuard::into_inner(tx), chain);
                None
            }
            // The guard rolls back, and the next message finds the reason when it begins by itself.
            Chained::Failed => None,
        }))
    }

    /// Writes `requests` of ordinary claims and `removals`, which add no entries. Commits if all requests apply.
    pub(super) async fn commit_requests(
        &self,
        tx: P::Tx,
        requests: &[SettleRequest],
        removals: &[QueueChanges],
    ) -> Result<bool, StoreError> {
        let (settle, params) = self.settle_statement(requests, removals);
        let joined = if self.may_join_commit(requests) {
            self.check_and_commit(tx, settle.and_commit(&params), turn(requests), None).await
        } else {
            Joined::NotSent(tx)
        };
        let committed = match joined {
            Joined::NotSent(tx) => {
                return self.commit_after(tx, requests, &settle.with_params, &params).await;
            }
            Joined::Sent(Ok(_)) => Ok(true),
            Joined::Sent(Err(Failed::Check(error))) if is_not_held::<P>(&error) => Ok(false),
            Joined::Sent(Err(Failed::Check(error) | Failed::Commit(error))) => Err(error),
        };
        self.conclude(requests, committed).await
    }

    fn settle_statement(
        &self,
        requests: &[SettleRequest],
        removals: &[QueueChanges],
    ) -> (&Settle, Vec<String>) {
        if let Some(params) = complete_params(&self.store.inner, requests, removals) {
            return (&self.sql.complete, params);
        }
        let mut params = Vec::from(arguments(&self.store.inner, requests).text_params());
        if removals.is_empty() {
            return (&self.sql.settle, params);
        }
        let [.., queues, orders, numbers, owners] =
            AttachArguments::new(removals.iter().map(|changes| (1, changes))).text_params();
        params.extend([queues, orders, numbers, owners]);
        (&self.sql.settle_and_remove, params)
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

async fn read_results<E>(mut results: BoxStream<'_, Result<u64, E>>) -> Result<Chained, Failed<E>> {
    results.try_next().await.map_err(Failed::Check)?;
    results.try_next().await.map_err(Failed::Commit)?;
    Ok(match results.try_collect::<Vec<_>>().await.as_deref() {
        Ok([1]) => Chained::Begun,
        Ok(_) => Chained::Empty,
        Err(_) => Chained::Failed,
    })
}

fn is_not_held<P: TxPool>(error: &P::Error) -> bool {
    matches!(P::explain(error), ClientError::Server { state, .. } if state == NOT_HELD.code())
}
