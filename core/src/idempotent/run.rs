//! [`Idempotent::run`], which runs any piece of code once per key and replays its typed result.
//!
//! Failed work releases its key without counting an attempt, because there is no message to dead-letter and the
//! caller decides about retries. The claim is not marked as started either, because a caller that disconnects is not
//! a crash.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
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
use crate::flow::claim::{self, NoLease, Subject};
use crate::flow::disposition::{Later, Unsettled};
use crate::flow::execution::crash_loop;
use crate::flow::write::writer::WaitLimit;
use crate::flow::{self, CommitResult, Completion, Flow, Lease};
use crate::handler::{Effect, Reply, Steps};
use crate::message::fingerprint::Fingerprint;
use crate::message::id::DedupKey;
use crate::message::identify::Identity;
use crate::outcome::{FailReason, StoredResult};
use crate::store::DedupStore;

/// The result ("answer") of [`Idempotent::run`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Answer<T> {
    /// The work has just run, and its outcome is stored.
    Ran(T),
    /// The work ran earlier, with this result.
    Replayed(T),
    /// The work ran earlier, but its result was too large to be stored.
    ReplayedWithoutResult,
    /// The work is running elsewhere. Try again later.
    InProgress {
        /// The time until the other claim expires, unless it is renewed.
        retry_after: Duration,
    },
    /// The work may not run again yet.
    NotYet {
        /// The time until it may run again.
        retry_after: Duration,
    },
    /// The key was used earlier with a different fingerprint.
    Conflict,
    /// The work failed permanently earlier, for this reason.
    GivenUp(FailReason),
}

/// The error of [`Idempotent::run`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError<E> {
    /// The work failed. Its key is released and no attempt is counted, so the next call runs it again.
    #[error("the work failed")]
    Work(#[source] E),
    /// The store failed before the work ran.
    #[error("the store failed before the work ran: {0}")]
    Store(#[source] StoreError),
    /// The work was cancelled, or its outcome was refused or may not have been stored.
    #[error(transparent)]
    Unsettled(Unsettled),
    /// The work's transaction conflicted with another write. Nothing was written and the key is released, so run it
    /// again after a short backoff.
    #[error("the transaction conflicted with another write, and must run again")]
    Outrun,
    /// The work's transaction or outbox messages were refused, or the store failed. Probably nothing was written. The
    /// next call either runs the work again or finds that it was committed.
    #[error("the transaction was not committed: {0}")]
    NotCommitted(#[source] Unsettled),
    /// The result can't be serialized as JSON, or the stored result can't be deserialized as `T`. In the first case,
    /// the work has run and its key is released.
    #[error("the result can't be converted to or from JSON of this type ({0:?})")]
    Result(Category),
}

impl<S: DedupStore, H> Idempotent<S, H> {
    /// Runs `work` once for `key`, and returns its stored result to every later call.
    ///
    /// **`Ok` does not mean that the work has happened**, so match every [`Answer`]. [`call`](Idempotent::call) is
    /// simpler, and returns either the result or an error.
    ///
    /// If the work returns an error, the key is released without counting an attempt, and the caller decides whether
    /// to retry. `work` is cancelled if its lease is lost. The policy's time limit does not apply to it.
    ///
    /// If the store is unavailable when the work has finished, this returns an error once the lease has expired. The
    /// outcome is still retried for as long as the process lives, so the next call finds it when the store is back.
    ///
    /// In [`Observe` and `Off`](crate::Mode), the work always runs and its own result is returned.
    ///
    /// # Errors
    /// See [`RunError`]. After a store error, it is safe to repeat the call.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work, and the key can be claimed again when the lease has expired. The outcome
    /// of work that has already returned is still stored, unless it is part of a transaction.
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
        self.run_once(key, fingerprint, |_, _| work(), to_json, from_json).await
    }

    /// For adapters: like [`run`](Idempotent::run), for work that needs its claim and its [`Steps`], and returns an
    /// [`Effect`]. An outcome without a result is replayed as empty bytes.
    ///
    /// In [`Observe` and `Off`](crate::Mode), work without a claim gets a placeholder with attempt 1 and fencing
    /// token 0.
    ///
    /// # Errors
    /// See [`Idempotent::run`], which also describes cancel safety.
    #[doc(hidden)]
    pub async fn run_claimed_with_steps<E, F, Fut>(
        &self,
        key: &DedupKey,
        fingerprint: Option<Fingerprint>,
        work: F,
    ) -> Result<Answer<Bytes>, RunError<E>>
    where
        F: FnOnce(Claim, Steps) -> Fut,
        Fut: Future<Output = Result<Effect, E>>,
    {
        let to_effect = |effect: Effect| (effect.reply.0.clone().unwrap_or_default(), Ok(effect));
        let replay = |result: &StoredResult| {
            Ok(match result {
                StoredResult::NotKept { .. } => Answer::ReplayedWithoutResult,
                StoredResult::Kept(bytes) => Answer::Replayed(bytes.clone()),
                StoredResult::None => Answer::Replayed(Bytes::new()),
            })
        };
        self.run_once(key, fingerprint, work, to_effect, replay).await
    }

    /// For adapters: returns whether a claim of `key` would end without a run, because the key is completed, failed
    /// or in progress. Unlike claiming and releasing the key, this writes nothing.
    ///
    /// # Errors
    /// When the store fails.
    #[doc(hidden)]
    pub async fn has_answer(&self, key: &DedupKey) -> Result<bool, StoreError> {
        let record = self.flow.client.get(key).await?;
        Ok(record.is_some_and(|record| !matches!(record.phase, Phase::Released { .. })))
    }

    /// For adapters: returns a placeholder claim for the transaction of work that has no key. See
    /// [`commit_alone`](Idempotent::commit_alone).
    #[doc(hidden)]
    #[must_use]
    pub fn unclaimed(&self) -> Claim {
        flow::lease_without_key(&self.flow, None).claim().clone()
    }

    /// For adapters: commits the writes made under an [`unclaimed`](Idempotent::unclaimed) claim, without storing a
    /// result. Returns `false` if the transaction conflicted and nothing was written.
    ///
    /// # Errors
    /// When the store fails. The writes may have been committed, as they may if the future is dropped.
    #[doc(hidden)]
    pub async fn commit_alone(&self, effect: Effect) -> Result<bool, Unsettled> {
        let mut completion = Completion::new(flow::lease_without_key(&self.flow, None), effect, None);
        let is_committed = completion.commit(&self.flow, None).await? == CommitResult::Committed;
        drop(is_committed.then(|| completion.finish(&self.flow)));
        Ok(is_committed)
    }

    /// For adapters: backs off before work runs again after a transaction conflict, so that competing transactions
    /// don't retry together. The wait starts at the second conflict and grows to 200 ms, or to 10 s if the conflicts
    /// persist.
    #[doc(hidden)]
    pub async fn after_conflict(&self, conflicts: u32) {
        flow::after_conflict(&self.flow, conflicts).await;
    }

    /// Waits until it is worth retrying a `key` that was in progress, for at most `timeout`. If this process holds
    /// the key, it waits until the key is released. Otherwise it waits for up to 250 ms.
    pub async fn wait_for(&self, key: &DedupKey, timeout: Duration) {
        let clock = &self.flow.clock;
        // The jitter spreads out callers that started waiting together.
        let poll_delay = jittered(&**clock, POLL_INTERVAL, 0.5..1.0);
        match self.flow.client.store.released(key) {
            Some(unlock) => tokio::select! {
                () = unlock.cancelled() => {}
                () = clock.sleep(timeout) => {}
            },
            None => clock.sleep(timeout.min(poll_delay)).await,
        }
    }

    /// For adapters: in `Observe` mode, counts work that runs without a usable key, which `Enforce` would have
    /// rejected.
    #[doc(hidden)]
    pub fn saw_no_key(&self) {
        flow::count_missing_key(&self.flow);
    }
}

/// The longest wait of `wait_for` for a key that another process holds.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl<S: DedupStore, H> Idempotent<S, H> {
    /// The implementation of `run` and its variants. `to_effect` splits the work's output into the caller's value and
    /// the effect to store. `replay` converts a stored result into the caller's value.
    pub(super) async fn run_once<W, T, E, F, Fut>(
        &self,
        key: &DedupKey,
        fingerprint: Option<Fingerprint>,
        work: F,
        to_effect: impl FnOnce(W) -> (T, Result<Effect, Category>),
        replay: impl FnOnce(&StoredResult) -> Result<Answer<T>, RunError<E>>,
    ) -> Result<Answer<T>, RunError<E>>
    where
        F: FnOnce(Claim, Steps) -> Fut,
        Fut: Future<Output = Result<W, E>>,
    {
        let lease = match start_work(&self.flow, key, fingerprint).await {
            Ok(lease) => lease,
            Err(NotStarted::Completed(result)) => return replay(&result),
            Err(NotStarted::Store(error)) => return Err(RunError::Store(error)),
            Err(NotStarted::Failed(reason)) => return Ok(Answer::GivenUp(reason)),
            Err(NotStarted::Conflict) => return Ok(Answer::Conflict),
            Err(NotStarted::NotYet(retry_after)) => return Ok(Answer::NotYet { retry_after }),
            Err(NotStarted::InProgress(retry_after)) => return Ok(Answer::InProgress { retry_after }),
        };
        let work =
            async { work(lease.claim().clone(), lease.steps()).await.map(to_effect).map_err(RunError::Work) };
        let caught = tokio::select! {
            biased;
            caught = AssertUnwindSafe(work).catch_unwind() => caught,
            () = lease.held.lost.raised() => Ok(Err(RunError::Unsettled(Unsettled::LeaseLost))),
        };
        let work_result = match caught {
            Ok(work_result) => work_result,
            Err(panic) => {
                lease.release().await;
                std::panic::resume_unwind(panic)
            }
        };
        let result = match work_result {
            Ok((value, Ok(effect))) => {
                let completion = Completion::new(lease, effect, None);
                return store_completion(&self.flow, completion).await.map(|()| Answer::Ran(value));
            }
            // The work succeeded, but its result can't be serialized. Outside `Enforce`, this caller still gets it.
            Ok((value, Err(_))) if !lease.is_enforced() => Ok(Answer::Ran(value)),
            Ok((_, Err(category))) => Err(RunError::Result(category)),
            Err(error) => Err(error),
        };
        // No outcome is stored, so the next call runs the work again.
        lease.release().await;
        result
    }
}

/// Why work does not run.
enum NotStarted {
    Completed(StoredResult),
    Failed(FailReason),
    Conflict,
    NotYet(Duration),
    InProgress(Duration),
    Store(StoreError),
}

/// Claims `key` and starts its lease. This is separate from `run_once`, which is compiled for each call site.
async fn start_work(
    flow: &Flow,
    key: &DedupKey,
    fingerprint: Option<Fingerprint>,
) -> Result<Lease, NotStarted> {
    let identity = Identity { key: key.clone(), fingerprint, content: None };
    let mut has_retried = false;
    let mut lease = loop {
        return Err(match claim::one(flow, flow.mode.get(), Subject::Work(&identity), None).await {
            Ok(lease) => break lease,
            // Retry once here, with the same token. The caller's retry may reach another process, which would
            // have to wait for this claim's lease.
            Err(NoLease::Error(error)) if error.kind() == StoreErrorKind::Unavailable && !has_retried => {
                has_retried = true;
                continue;
            }
            Err(NoLease::Error(error)) => NotStarted::Store(error),
            Err(NoLease::Completed(outcome)) => NotStarted::Completed(outcome.result),
            Err(NoLease::Failed(failed)) => NotStarted::Failed(failed.reason),
            Err(NoLease::Conflict) => NotStarted::Conflict,
            Err(NoLease::Wait(Later::NotYet, retry_after)) => NotStarted::NotYet(retry_after),
            Err(NoLease::Wait(_, retry_after)) => NotStarted::InProgress(retry_after),
            Err(
                NoLease::Behind
                | NoLease::Skipped
                | NoLease::StoreNotCalled
                | NoLease::Duplicate(_)
                | NoLease::SettledByBatch(_),
            ) => NotStarted::InProgress(Duration::ZERO),
        });
    };
    if let Stage::DeadLetter(reason) = lease.claim().stage.clone() {
        // There is no message to publish here, so the dead letter stays pending for the consumer that has it.
        lease.release().await;
        return Err(NotStarted::Failed(reason));
    }
    // A consumer's message with this key may have crashed its process.
    if crash_loop::is_suspected(flow, &lease) {
        let not_started = match Box::pin(crash_loop::check(flow, &mut lease)).await {
            Ok(false) => None,
            Ok(true) => Some(NotStarted::Failed(FailReason::CrashLoop)),
            Err(Unsettled::Store(error)) => Some(NotStarted::Store(error)),
            Err(_) => Some(NotStarted::InProgress(Duration::ZERO)),
        };
        if let Some(not_started) = not_started {
            lease.release().await;
            return Err(not_started);
        }
    }
    lease.start();
    Ok(lease)
}

async fn store_completion<E>(flow: &Arc<Flow>, mut completion: Completion) -> Result<(), RunError<E>> {
    let committed = match completion.is_in_tx() {
        true => Box::pin(completion.commit(flow, None)).await,
        false => match completion.send_without_outcome(flow).await {
            Ok(()) if completion.needs_write(flow) => {
                // The work is not complete without its outbox messages.
                let error = if completion.has_outbox_entries() {
                    RunError::NotCommitted
                } else {
                    RunError::Unsettled
                };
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

pub(super) fn to_json<T: Serialize>(value: T) -> (T, Result<Effect, Category>) {
    let json = serde_json::to_vec(&value).map_err(|error| error.classify());
    (value, json.map(|bytes| Reply::bytes(bytes).into()))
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
