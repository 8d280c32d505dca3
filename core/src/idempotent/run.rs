//! The same promise for any code: no delivery, no handler, a typed result.
//!
//! Work that fails frees its key, uncharged: there is no message that could become a dead letter, and the caller is there to
//! decide. Nor does it count as started: a caller who goes away is no crash.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::error::Category;

use super::Idempotent;
use crate::claim::{Claim, Phase, Stage};
use crate::clock::jittered;
use crate::error::{StoreError, StoreErrorKind};
use crate::flow::claim::{self, Subject, Unclaimed};
use crate::flow::disposition::{Later, Unsettled};
use crate::flow::writer::WaitLimit;
use crate::flow::{self, CommitResult, Completion};
use crate::handler::{Effect, Reply};
use crate::message::fingerprint::Fingerprint;
use crate::message::id::DedupKey;
use crate::message::identify::Identity;
use crate::outcome::{FailReason, StoredResult};
use crate::store::DedupStore;

/// What came of a [`run`](Idempotent::run).
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Answer<T> {
    /// The work ran now, and its outcome is stored.
    Ran(T),
    /// It ran before, with this result.
    Replayed(T),
    /// It ran before; its result was longer than the store keeps.
    ReplayedWithoutResult,
    /// It is running elsewhere. Ask again.
    InProgress {
        /// When the other's lease ends at the latest.
        retry_after: Duration,
    },
    /// It may run again after this time.
    NotYet {
        /// From now.
        retry_after: Duration,
    },
    /// The key was used before with another fingerprint.
    Conflict,
    /// It was given up before, for this reason.
    GivenUp(FailReason),
}

/// Why a [`run`](Idempotent::run) has no answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError<E> {
    /// The work failed. Its key is free, and no attempt is charged: the next call runs it again.
    #[error("the work failed")]
    Work(#[source] E),
    /// The store failed before the work ran.
    #[error("the store failed before the work ran: {0}")]
    Store(#[source] StoreError),
    /// The work was stopped, or its outcome was refused or is not known.
    #[error(transparent)]
    Unsettled(Unsettled),
    /// What the work's transaction had read has changed meanwhile. Nothing was written, and the key is free: run it
    /// again, [after a pause](Idempotent::after_conflict).
    #[error("what the work had read has changed meanwhile")]
    Outrun,
    /// The work's transaction or its messages were refused, or the store failed: nothing was written, as far as is known. The next call
    /// runs it again, or finds that it was committed.
    #[error("the transaction was not committed: {0}")]
    NotCommitted(#[source] Unsettled),
    /// The result can't be written as JSON, or the stored one can't be read as `T`. In the first case the
    /// work has run and its key is free again.
    #[error("the result can't be written or read as JSON of this type ({0:?})")]
    Result(Category),
}

impl<S: DedupStore, H> Idempotent<S, H> {
    /// Runs `work` once for `key`, and answers every other call with its stored result.
    ///
    /// When the store can't be reached to keep the outcome, the answer is an error after the lease, and the outcome
    /// is sent for as long as this process lives: the next call finds it when the store is back.
    ///
    /// An error of the work frees the key without charging an attempt: the caller decides about trying
    /// again. `work` is cancelled when its lease is lost; it may run for longer than the policy's `max_run`.
    ///
    /// In the modes [`Observe` and `Off`](Mode) the work always runs, and its result is the answer.
    ///
    /// # Errors
    /// See [`RunError`]. After a failing store the same call may be made again.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work; the key can be claimed again when the lease has ended. But the outcome of work
    /// that has returned is still stored, unless it is in a transaction.
    pub async fn run<T, E, F, Fut>(
        &self,
        key: &DedupKey,
        fingerprint: Option<Fingerprint>,
        work: F,
    ) -> Result<Answer<T>, RunError<E>>
    where
        T: Serialize + DeserializeOwned,
        F: FnOnce() -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        let to_effect = |value: T| match serde_json::to_vec(&value) {
            Ok(bytes) => (value, Ok(Reply::bytes(bytes).into())),
            Err(error) => (value, Err(error.classify())),
        };
        self.run_once(key, fingerprint, |_| work(), to_effect, from_json).await
    }

    /// The same for work that wants to know its claim, and whose result is bytes already, or was
    /// [left with a transaction](Effect::in_tx). A result that was stored as none is empty.
    ///
    /// Without a claim, in [`Observe` and `Off`](Mode), the work is given one that nothing knows of: attempt 1,
    /// fence 0.
    ///
    /// # Errors
    /// See [`Idempotent::run`], also for what happens when the future is dropped.
    pub async fn run_claimed<E, F, Fut>(
        &self,
        key: &DedupKey,
        fingerprint: Option<Fingerprint>,
        work: F,
    ) -> Result<Answer<Bytes>, RunError<E>>
    where
        F: FnOnce(Claim) -> Fut,
        Fut: Future<Output = Result<Effect, E>>,
    {
        let to_effect = |effect: Effect| (effect.reply.0.clone().unwrap_or_default(), Ok(effect));
        let read = |result: &StoredResult| {
            Ok(match result {
                StoredResult::NotKept { .. } => Answer::ReplayedWithoutResult,
                StoredResult::Kept(bytes) => Answer::Replayed(bytes.clone()),
                StoredResult::None => Answer::Replayed(Bytes::new()),
            })
        };
        self.run_once(key, fingerprint, work, to_effect, read).await
    }

    /// Whether a claim of `key` would be answered without a run: it is done, given up or in progress. Nothing is written,
    /// as it would be for a claim that is given back because there is no room to run.
    ///
    /// # Errors
    /// When the store failed.
    pub async fn has_answer(&self, key: &DedupKey) -> Result<bool, StoreError> {
        let record = self.flow.client.get(key).await?;
        Ok(record.is_some_and(|record| !matches!(record.phase, Phase::Released { .. })))
    }

    /// A claim that no store knows of, for a transaction of work that has no key:
    /// see [`commit_alone`](Idempotent::commit_alone).
    #[must_use]
    pub fn unclaimed(&self) -> Claim {
        flow::without_key(&self.flow, None).claim().clone()
    }

    /// Makes what was written under an [`unclaimed`](Idempotent::unclaimed) claim durable, and keeps no result. `false`
    /// when what it had read has changed meanwhile: nothing was written.
    ///
    /// # Errors
    /// When the store failed; the writes may have been committed.
    ///
    /// # Cancel safety
    /// As after an error.
    pub async fn commit_alone(&self, effect: Effect) -> Result<bool, Unsettled> {
        let mut completion = Completion::new(flow::without_key(&self.flow, None), effect, None);
        let is_committed = completion.commit(&self.flow, None).await? == CommitResult::Committed;
        drop(is_committed.then(|| completion.finish(&self.flow)));
        Ok(is_committed)
    }

    /// Waits before work is run again whose transaction was outrun, from the second time on and longer each time (up
    /// to 200 ms at first, and up to 10 s if the conflicts go on): those that fight for one row must not all try again at once.
    pub async fn after_conflict(&self, conflicts: u32) {
        flow::after_conflict(&self.flow, conflicts).await;
    }

    /// Waits until it makes sense to ask again for a `key` that was in progress: until this process lets go of
    /// it, or for a moment (up to 250 ms) where another holds it. `timeout` at the longest.
    pub async fn wait_for(&self, key: &DedupKey, timeout: Duration) {
        let clock = &self.flow.clock;
        // With jitter: who waits together must not come back together.
        let soon = jittered(&**clock, POLL_INTERVAL, 0.5..1.0);
        match self.flow.client.store.released(key) {
            Some(unlock) => tokio::select! {
                () = unlock.cancelled() => {}
                () = clock.sleep(timeout) => {}
            },
            None => clock.sleep(timeout.min(soon)).await,
        }
    }

    /// Counts work that came without a usable key and runs all the same, in the mode [`Observe`](Mode::Observe):
    /// `Enforce` would have rejected it.
    pub fn saw_no_key(&self) {
        flow::count_missing_key(&self.flow);
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl<S: DedupStore, H> Idempotent<S, H> {
    /// `to_effect` makes of what the work returns the caller's value and what is stored.
    pub(super) async fn run_once<W, T, E, F, Fut>(
        &self,
        key: &DedupKey,
        fingerprint: Option<Fingerprint>,
        work: F,
        to_effect: impl FnOnce(W) -> (T, Result<Effect, Category>),
        read: impl FnOnce(&StoredResult) -> Result<Answer<T>, RunError<E>>,
    ) -> Result<Answer<T>, RunError<E>>
    where
        F: FnOnce(Claim) -> Fut,
        Fut: Future<Output = Result<W, E>>,
    {
        let (flow, identity) = (&*self.flow, Identity { key: key.clone(), fingerprint, content: None });
        let mut has_retried = false;
        let mut lease = loop {
            return Ok(match claim::one(flow, flow.mode.get(), Subject::Work(&identity), None).await {
                Ok(lease) => break lease,
                // The caller's next try may reach another process, and would wait there for this claim's lease to end.
                Err(Unclaimed::Error(error))
                    if error.kind() == StoreErrorKind::Unavailable && !has_retried =>
                {
                    has_retried = true;
                    continue;
                }
                Err(Unclaimed::Error(error)) => return Err(RunError::Store(error)),
                Err(Unclaimed::Completed(outcome)) => read(&outcome.result)?,
                Err(Unclaimed::Failed(failed)) => Answer::GivenUp(failed.reason),
                Err(Unclaimed::Conflict) => Answer::Conflict,
                Err(Unclaimed::Wait(Later::NotYet, retry_after)) => Answer::NotYet { retry_after },
                Err(Unclaimed::Wait(_, retry_after)) => Answer::InProgress { retry_after },
                Err(
                    Unclaimed::Behind | Unclaimed::NotAsked | Unclaimed::Duplicate(_) | Unclaimed::Committed(_),
                ) => Answer::InProgress { retry_after: Duration::ZERO },
            });
        };
        if let Stage::DeadLetter(reason) = lease.claim().stage.clone() {
            // There is no message here to publish: it stays owed to whoever has it.
            lease.release().await;
            return Ok(Answer::GivenUp(reason));
        }
        lease.start();
        let work = async { work(lease.claim().clone()).await.map(to_effect).map_err(RunError::Work) };
        let work_result = tokio::select! {
            biased;
            work_result = AssertUnwindSafe(work).catch_unwind() => work_result,
            () = lease.held.lost.raised() => Ok(Err(RunError::Unsettled(Unsettled::LeaseLost))),
        };
        let result = match work_result {
            Ok(Ok((value, Ok(effect)))) => {
                return self
                    .complete(Completion::new(lease, effect, None))
                    .await
                    .map(|()| Answer::Ran(value));
            }
            // It could not be replayed, and is this caller's all the same.
            Ok(Ok((value, Err(_)))) if !lease.is_enforced() => Ok(Ok(Answer::Ran(value))),
            Ok(Ok((_, Err(category)))) => Ok(Err(RunError::Result(category))),
            Ok(Err(error)) => Ok(Err(error)),
            Err(panic) => Err(panic),
        };
        lease.release().await;
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    async fn complete<E>(&self, mut completion: Completion) -> Result<(), RunError<E>> {
        let flow = &self.flow;
        let committed = match completion.is_in_tx() {
            true => Box::pin(completion.commit(flow, None)).await,
            false => match completion.send_without_outcome(flow).await {
                Ok(()) if completion.needs_write(flow) => {
                    // Work is not done without its outbox messages.
                    let error =
                        if completion.has_sent() { RunError::NotCommitted } else { RunError::Unsettled };
                    return completion.write(flow, WaitLimit::lease_ends(flow)).await.map(drop).map_err(error);
                }
                sent => sent.map(|()| CommitResult::Committed),
            },
        };
        if let Ok(CommitResult::Committed) = committed {
            drop(completion.finish(flow));
            return Ok(());
        }
        // The release is refused if the outcome was stored after all, and the next call then finds the outcome.
        if committed.as_ref().err().is_none_or(Unsettled::leaves_claim) {
            completion.lease.release().await;
        }
        Err(committed.map_or_else(RunError::NotCommitted, |_| RunError::Outrun))
    }
}

pub(super) fn from_json<T: DeserializeOwned, E>(result: &StoredResult) -> Result<Answer<T>, RunError<E>> {
    let bytes: &[u8] = match result {
        StoredResult::NotKept { .. } => return Ok(Answer::ReplayedWithoutResult),
        StoredResult::Kept(bytes) => bytes,
        StoredResult::None => b"null",
    };
    let value = serde_json::from_slice(bytes).map_err(|error| RunError::Result(error.classify()))?;
    Ok(Answer::Replayed(value))
}
