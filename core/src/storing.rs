//! The step after the handler: its outcome is made durable, or its claim is given back.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;

use crate::attempt::{Commit, Ended};
use crate::claim::{EndedBy, SettleAnswer, SettleRequest, Standing, Verb};
use crate::clock::timeout;
use crate::delivery::Delivery;
use crate::engine::{Engine, Stored, no_answer};
use crate::error::{StoreError, StoreErrorKind};
use crate::lease::Lease;
use crate::mode::Mode;
use crate::names;
use crate::settle::{Disposition, Later, Settled, Unsettled};
use crate::stop::Stop;
use crate::store::DedupStoreExt;
use crate::store::transactional::TxAnswer;

/// Told of each error of the store while an outcome waits for it.
pub(crate) type HeldUp<'a> = &'a mut (dyn FnMut(&StoreError) + Send);

impl Engine {
    /// Makes the end of a run durable.
    pub(crate) async fn store_outcome(
        &self,
        lease: Lease,
        ended: Ended,
        delivery: &Delivery,
        stop: Stop<'_>,
        held_up: HeldUp<'_>,
    ) -> Stored {
        let disposition = match ended {
            Ended::Done(effect, context) => {
                let result = effect.reply.0;
                let in_tx = effect.commit.is_some();
                let stored = match effect.commit {
                    Some(tx) => self.commit(&lease, tx, result.clone()).await,
                    None => {
                        let give_up = lease.over(stop);
                        self.complete(&lease, result.clone(), give_up, held_up).await.map(|()| true)
                    }
                };
                match stored {
                    Ok(true) => {
                        drop(lease);
                        context.take_after().into_iter().for_each(|future| drop(tokio::spawn(future)));
                        Disposition::Settle(Settled::Ran { result })
                    }
                    Ok(false) => return Stored::RunAgain(lease),
                    // What the handler wrote is refused, as by a constraint that is checked at the end: it has failed, and
                    // left nothing.
                    Err(Unsettled::OutcomeUnknown(Some(error)))
                        if in_tx && error.kind() == StoreErrorKind::Misuse =>
                    {
                        let (key, attempt, position) =
                            (&lease.claim.key, lease.claim.attempt(), delivery.position());
                        tracing::warn!(%key, %position, attempt, %error, "the handler's transaction was refused");
                        let failed = self.retry(&lease.claim, None, Some(error.to_string()));
                        return Box::pin(self.store_outcome(lease, failed, delivery, stop, held_up)).await;
                    }
                    Err(unsettled) => self.leave(&lease, unsettled).await,
                }
            }
            Ended::Failed { failing, error, .. } => {
                match Box::pin(self.settle(&lease, Verb::Fail(failing))).await {
                    Ok(Standing::Owed(reason)) => {
                        self.last_errors.note(&lease.claim, error);
                        self.publish(lease, delivery, reason, true).await
                    }
                    Ok(Standing::Released { retry_after, .. }) => {
                        Disposition::Later { why: Later::Failed, retry_after }
                    }
                    Ok(_) => Disposition::Later { why: Later::Failed, retry_after: Duration::ZERO },
                    Err(unsettled) => self.leave(&lease, unsettled).await,
                }
            }
            Ended::Ignored => {
                match Box::pin(self.settle(&lease, Verb::Release { delay: Duration::ZERO })).await {
                    Ok(_) => Disposition::Settle(Settled::Ignored),
                    Err(unsettled) => self.leave(&lease, unsettled).await,
                }
            }
            Ended::Stopped(unsettled) => self.leave(&lease, unsettled).await,
        };
        Stored::As(disposition)
    }

    /// Leaves a message unsettled, and its claim to whoever comes next: a lapse would be charged to it.
    pub(crate) async fn leave(&self, lease: &Lease, unsettled: Unsettled) -> Disposition {
        if !matches!(unsettled, Unsettled::Refused(_)) {
            self.give_back(vec![lease]).await;
        }
        Disposition::Unsettled(unsettled)
    }

    /// Records that the operation is done, trying again until `give_up` ends.
    ///
    /// The end of the lease is no reason to: while nobody has taken the key over, the store takes the outcome,
    /// and what ran during an outage does not run again after it.
    pub(crate) async fn complete(
        &self,
        lease: &Lease,
        result: Option<Bytes>,
        give_up: impl Future<Output = ()>,
        held_up: HeldUp<'_>,
    ) -> Result<(), Unsettled> {
        let result = self.result_to_keep(lease, result);
        match self.settle_until(lease, Verb::Complete { result }, give_up, held_up).await {
            Ok(_) => Ok(()),
            Err(Unsettled::LeaseLost) => Err(Unsettled::OutcomeUnknown(None)),
            Err(Unsettled::Store(error)) => Err(Unsettled::OutcomeUnknown(Some(error))),
            Err(other) => Err(other),
        }
    }

    /// Commits the handler's transaction; `false` when it must run again.
    pub(crate) async fn commit(
        &self,
        lease: &Lease,
        tx: Box<dyn Commit>,
        result: Option<Bytes>,
    ) -> Result<bool, Unsettled> {
        let result = self.result_to_keep(lease, result);
        let answer = tokio::select! {
            biased;
            answer = tx.commit(&lease.claim, result) => answer,
            // Longer than other calls may: it can hold much. Dropped, it is as good as failed.
            () = async { self.clock.sleep(self.policy.rules().lease).await } => Err(no_answer(self.policy.rules().lease)),
            () = lease.lost.cancelled() => return Err(Unsettled::OutcomeUnknown(None)),
        };
        match answer {
            Ok(TxAnswer::Settled(SettleAnswer::Applied(_))) => Ok(true),
            Ok(TxAnswer::Settled(SettleAnswer::Refused(refusal))) => Err(self.refused(refusal)),
            Ok(TxAnswer::Conflict) => {
                metrics::counter!(names::TX_CONFLICTS, "scope" => self.scope_label.clone()).increment(1);
                Ok(false)
            }
            // Committed or not? The record says: a re-read that shows this very outcome settles.
            Err(error) => match self.call(self.store.get(&lease.claim.key)).await {
                Ok(Some(record))
                    if record.ended.is_some_and(|ended| {
                        ended.token == lease.claim.token && ended.by == EndedBy::Complete
                    }) =>
                {
                    Ok(true)
                }
                _ => Err(Unsettled::OutcomeUnknown(Some(self.note_store_error(error)))),
            },
        }
    }

    pub(crate) fn result_to_keep(&self, lease: &Lease, result: Option<Bytes>) -> Option<Bytes> {
        let len = result.as_ref().map_or(0, Bytes::len);
        if len > self.policy.max_result() {
            let max = self.policy.max_result();
            let (key, attempt) = (&lease.claim.key, lease.claim.attempt());
            let position = lease.position.as_ref().map(tracing::field::display);
            tracing::error!(%key, position, attempt, len, max, "the result is too long and is not kept for repeats");
        }
        result
    }

    /// Sends a settle until it is answered, or the caller has waited long enough.
    pub(crate) async fn settle(&self, lease: &Lease, verb: Verb) -> Result<Standing, Unsettled> {
        self.settle_until(lease, verb, lease.waited_for(), &mut |_| ()).await
    }

    async fn settle_until(
        &self,
        lease: &Lease,
        verb: Verb,
        give_up: impl Future<Output = ()>,
        held_up: HeldUp<'_>,
    ) -> Result<Standing, Unsettled> {
        let mut give_up = pin!(give_up);
        let mut wait = RETRY_FIRST;
        loop {
            let answer = tokio::select! {
                biased;
                answer = self.call(self.store.settle(&lease.claim, verb.clone())) => answer,
                () = &mut give_up => return Err(Unsettled::LeaseLost),
            };
            match answer {
                Ok(SettleAnswer::Applied(standing)) => return Ok(standing),
                Ok(SettleAnswer::Refused(refusal)) => return Err(self.refused(refusal)),
                Err(error) if error.is_retryable() => {
                    let error = self.note_store_error(error);
                    held_up(&error);
                    let (key, attempt) = (&lease.claim.key, lease.claim.attempt());
                    let position = lease.position.as_ref().map(tracing::field::display);
                    tracing::warn!(%key, position, attempt, %error, ?verb, "the store failed; sending it again");
                    if self.lets_go(lease) {
                        return Err(Unsettled::LeaseLost);
                    }
                }
                Err(error) => return Err(self.store_failed(error)),
            }
            tokio::select! {
                () = self.clock.sleep(wait) => wait = (wait * 2).min(RETRY_MOST),
                () = &mut give_up => return Err(Unsettled::LeaseLost),
            }
        }
    }

    /// Whether an outcome waits no longer for its store: nobody asks for it outside of [`Mode::Enforce`].
    pub(crate) fn lets_go(&self, lease: &Lease) -> bool {
        lease.has_lapsed() && self.mode.get() != Mode::Enforce
    }

    /// Gives claims back that were stopped through no fault of their messages: uncharged, and once. Should
    /// it fail, the leases end by themselves; where the claim has been ended or lost, nothing happens.
    pub(crate) async fn give_back(&self, leases: Vec<&Lease>) {
        if leases.is_empty() {
            return;
        }
        let verb = Verb::Release { delay: Duration::ZERO };
        let release =
            |lease: &&Lease| SettleRequest { claim: lease.claim.clone(), verb: verb.clone(), group: None };
        let release = self.store.settle_many(leases.iter().map(release).collect());
        let answers = timeout(&*self.clock, GIVE_BACK_MOST, release).await;
        let mut answers = answers.into_iter().flatten();
        for lease in leases {
            let problem = match answers.next() {
                Some(Ok(SettleAnswer::Applied(_))) => continue,
                Some(Ok(SettleAnswer::Refused(refusal))) => {
                    self.refused(refusal);
                    continue;
                }
                Some(Err(error)) => self.note_store_error(error).to_string(),
                None => format!("no answer within {GIVE_BACK_MOST:?}"),
            };
            let (key, attempt) = (&lease.claim.key, lease.claim.attempt());
            let position = lease.position.as_ref().map(tracing::field::display);
            tracing::warn!(%key, position, attempt, problem, "a claim could not be given back");
        }
    }
}

const RETRY_FIRST: Duration = Duration::from_millis(20);
const RETRY_MOST: Duration = Duration::from_secs(1);
const GIVE_BACK_MOST: Duration = Duration::from_secs(1);
