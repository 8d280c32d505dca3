//! The same promise for any code: no delivery, no handler, a typed result.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use rand::RngExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::error::Category;

use crate::attempt::Effect;
use crate::claim::{Claim, ClaimAnswer, ClaimRequest, Phase, Stage, Token};
use crate::engine::Engine;
use crate::error::{StoreError, StoreErrorKind};
use crate::fingerprint::Fingerprint;
use crate::handler::Reply;
use crate::id::{DedupKey, MessageId};
use crate::idempotent::Idempotent;
use crate::lease::Lease;
use crate::mode::Mode;
use crate::observe::Seen;
use crate::outcome::{FailReason, StoredResult};
use crate::settle::Unsettled;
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
    /// The work's transaction was refused, or the store failed: nothing was written, as far as is known. The next call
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
    /// Dropping the future drops the work; the key can be claimed again when the lease has ended.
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
        let keep = |value: T| match serde_json::to_vec(&value) {
            Ok(bytes) => (value, Ok(Reply::bytes(bytes).into())),
            Err(error) => (value, Err(error.classify())),
        };
        self.engine.run(key, fingerprint, |_| work(), keep, from_json).await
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
        let keep = |effect: Effect| (effect.reply.0.clone().unwrap_or_default(), Ok(effect));
        let read = |result: &StoredResult| {
            Ok(match result {
                StoredResult::NotKept { .. } => Answer::ReplayedWithoutResult,
                StoredResult::Kept(bytes) => Answer::Replayed(bytes.clone()),
                StoredResult::None => Answer::Replayed(Bytes::new()),
            })
        };
        self.engine.run(key, fingerprint, work, keep, read).await
    }

    /// Whether a claim of `key` would be answered without a run: it is done, given up or in progress. Nothing is written,
    /// as it would be for a claim that is given back because there is no room to run.
    ///
    /// # Errors
    /// When the store failed.
    pub async fn has_answer(&self, key: &DedupKey) -> Result<bool, StoreError> {
        let record = self.engine.call(self.engine.store.get(key)).await;
        let record = record.map_err(|error| self.engine.note_store_error(error))?;
        Ok(record.is_some_and(|record| !matches!(record.phase, Phase::Released { .. })))
    }

    /// A claim that no store knows of, for a transaction of work that has no key:
    /// see [`commit_alone`](Idempotent::commit_alone).
    #[must_use]
    pub fn unclaimed(&self) -> Claim {
        let nobody = MessageId::stand_in(&crate::dead_letter::hex(Token::random().as_bytes()));
        self.engine.unclaimed(DedupKey::new(self.engine.scope.clone(), nobody))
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
        match effect.commit {
            Some(tx) => self.engine.commit_observed(&mut None, tx, None).await,
            None => Ok(true),
        }
    }

    /// Waits before work is run again whose transaction was outrun, from the second time on and longer each time (up
    /// to 200 ms): those that fight for one row must not all try again at once.
    pub async fn after_conflict(&self, conflicts: u32) {
        self.engine.after_conflict(conflicts).await;
    }

    /// Waits until it makes sense to ask again for a `key` that was in progress: until this process lets go of
    /// it, or for a moment (up to 250 ms) where another holds it. `most` at the longest.
    pub async fn wait_for(&self, key: &DedupKey, most: Duration) {
        let clock = &self.engine.clock;
        // With jitter: who waits together must not come back together.
        let soon = ASK_AGAIN.mul_f64(rand::rng().random_range(0.5..1.0));
        match self.engine.store.released(key) {
            Some(let_go) => tokio::select! {
                () = let_go.cancelled() => {}
                () = clock.sleep(most) => {}
            },
            None => clock.sleep(most.min(soon)).await,
        }
    }

    /// Counts work that came without a usable key and runs all the same, in the mode [`Observe`](Mode::Observe):
    /// `Enforce` would have rejected it.
    pub fn saw_no_key(&self) {
        if self.engine.mode.get() == Mode::Observe {
            self.engine.count(Seen::Rejected);
        }
    }
}

const ASK_AGAIN: Duration = Duration::from_millis(250);
/// What the outcomes may take, in bytes, that wait for the store without a caller.
pub(crate) const LATE_MOST: usize = 64 * 1024 * 1024;
/// What one takes beside its result, in bytes, roughly.
const LATE_OVERHEAD: u32 = 4096;

impl Engine {
    /// `keep` makes of what the work returns the caller's value and what is stored.
    async fn run<W, T, E, F, Fut>(
        self: &Arc<Self>,
        key: &DedupKey,
        fingerprint: Option<Fingerprint>,
        work: F,
        keep: impl FnOnce(W) -> (T, Result<Effect, Category>),
        read: impl FnOnce(&StoredResult) -> Result<Answer<T>, RunError<E>>,
    ) -> Result<Answer<T>, RunError<E>>
    where
        F: FnOnce(Claim) -> Fut,
        Fut: Future<Output = Result<W, E>>,
    {
        let request = ClaimRequest {
            key: key.clone(),
            token: Token::random(),
            fingerprint,
            rules: self.policy.rules(),
            // Not charged with an interruption: a caller who goes away is no crash, and nothing here runs alone.
            started: false,
            group: None,
        };
        let mode = self.mode.get();
        if mode != Mode::Enforce {
            // Apart, as whatever is rare here: it would make each run several times as large.
            return Box::pin(self.observe_run(mode, request, work, keep)).await;
        }
        let sent_at = self.clock.monotonic();
        let claim = match self.claim_to_run(request).await.map_err(RunError::Store)? {
            ClaimAnswer::Acquired(claim) => claim,
            ClaimAnswer::Completed(outcome) => return read(&outcome.result),
            ClaimAnswer::Failed(failed) => return Ok(Answer::GivenUp(failed.reason)),
            ClaimAnswer::Conflict => return Ok(Answer::Conflict),
            ClaimAnswer::InProgress { retry_after } => return Ok(Answer::InProgress { retry_after }),
            ClaimAnswer::NotYet { retry_after, .. } => return Ok(Answer::NotYet { retry_after }),
            ClaimAnswer::Behind => return Ok(Answer::InProgress { retry_after: Duration::ZERO }),
        };
        let stage = claim.stage.clone();
        let lease = self.leases.keep(claim, None, sent_at);
        if let Stage::DeadLetter(reason) = stage {
            // There is no message here to put aside: it stays owed to whoever has it.
            Box::pin(self.give_back(vec![&lease])).await;
            return Ok(Answer::GivenUp(reason));
        }

        let ended = {
            let mut working =
                pin!(AssertUnwindSafe(async { work(lease.claim.clone()).await }).catch_unwind());
            tokio::select! {
                biased;
                ended = &mut working => Some(ended),
                () = lease.lost.cancelled() => None,
            }
        };
        let Some(ended) = ended else {
            Box::pin(self.give_back(vec![&lease])).await;
            return Err(RunError::Unsettled(Unsettled::LeaseLost));
        };
        let (value, effect) = match ended {
            Ok(Ok(done)) => keep(done),
            Ok(Err(error)) => {
                Box::pin(self.give_back(vec![&lease])).await;
                return Err(RunError::Work(error));
            }
            Err(panic) => {
                Box::pin(self.give_back(vec![&lease])).await;
                std::panic::resume_unwind(panic);
            }
        };
        let Effect { reply: Reply(result), commit } = match effect {
            Ok(effect) => effect,
            Err(category) => {
                Box::pin(self.give_back(vec![&lease])).await;
                return Err(RunError::Result(category));
            }
        };
        if let Some(tx) = commit {
            let why_not = match Box::pin(self.commit(&lease, tx, result)).await {
                Ok(true) => return Ok(Answer::Ran(value)),
                Ok(false) => RunError::Outrun,
                Err(unsettled) => RunError::NotCommitted(unsettled),
            };
            Box::pin(self.give_back(vec![&lease])).await;
            return Err(why_not);
        }
        match self.complete(&lease, result.clone(), lease.waited_for(), &mut |_| ()).await {
            Ok(()) => Ok(Answer::Ran(value)),
            Err(Unsettled::OutcomeUnknown(None)) => {
                self.store_late(lease, result);
                Err(RunError::Unsettled(Unsettled::OutcomeUnknown(None)))
            }
            Err(unsettled) => {
                // Refused where the outcome is stored after all, which the next call then tells.
                Box::pin(self.give_back(vec![&lease])).await;
                Err(RunError::Unsettled(unsettled))
            }
        }
    }

    /// Goes on storing the outcome of a caller who has waited long enough, so that its next try finds it. Where too much
    /// waits already, the claim is left to end by itself.
    fn store_late(self: &Arc<Self>, lease: Lease, result: Option<Bytes>) {
        let size = result.as_ref().map_or(0, Bytes::len);
        let size = u32::try_from(size).unwrap_or(u32::MAX).saturating_add(LATE_OVERHEAD);
        let Ok(place) = Arc::clone(&self.late).try_acquire_many_owned(size) else {
            let (key, attempt) = (&lease.claim.key, lease.claim.attempt());
            tracing::error!(%key, attempt, "too many outcomes wait for the store; this one is given up");
            return;
        };
        let engine = Arc::clone(self);
        tokio::spawn(async move {
            let _place = place;
            let stored = engine.complete(&lease, result, std::future::pending(), &mut |_| ()).await;
            let (key, attempt) = (&lease.claim.key, lease.claim.attempt());
            match stored {
                Ok(()) => tracing::info!(%key, attempt, "the outcome is stored after all"),
                Err(problem) => tracing::error!(%key, attempt, %problem, "the outcome could not be stored"),
            }
        });
    }

    /// A claim whose answer was lost is asked for once more: the caller's next try may reach another process, and
    /// would wait there for this claim's lease to end.
    async fn claim_to_run(&self, request: ClaimRequest) -> Result<ClaimAnswer, StoreError> {
        match self.call(self.store.claim(request.clone())).await {
            Err(error) if error.kind() == StoreErrorKind::Unavailable => {
                self.note_store_error(error);
                self.call(self.store.claim(request)).await
            }
            answer => answer,
        }
        .map_err(|error| self.note_store_error(error))
    }
}

fn from_json<T: DeserializeOwned, E>(result: &StoredResult) -> Result<Answer<T>, RunError<E>> {
    let bytes: &[u8] = match result {
        StoredResult::NotKept { .. } => return Ok(Answer::ReplayedWithoutResult),
        StoredResult::Kept(bytes) => bytes,
        StoredResult::None => b"null",
    };
    let value = serde_json::from_slice(bytes).map_err(|error| RunError::Result(error.classify()))?;
    Ok(Answer::Replayed(value))
}
