//! The steps of the flow: find the id, claim, store the outcome.
//!
//! [`idempotent`](crate::idempotent) puts them in their order for one message, the worker's lanes for many.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::aside::LastErrors;
use crate::attempt::{Company, Start};
use crate::claim::{Claim, ClaimAnswer, ClaimRequest, Refusal, Stage, Token};
use crate::clock::{Clock, timeout};
use crate::dead_letter::{DeadLetterReason, DeadLetters};
use crate::delivery::Delivery;
use crate::error::{StoreError, StoreErrorKind};
use crate::id::{DedupKey, Scope};
use crate::identify::{Identified, Identifier, Identity, MissingIdPolicy, NoId, NotNow};
use crate::lease::{Lease, Leases};
use crate::mode::{Mode, ModeSwitch};
use crate::names;
use crate::observe::{ASK_MOST, Observer};
use crate::policy::Policy;
use crate::settle::{Disposition, Later, Settled, Unsettled};
use crate::span::Spans;
use crate::stop::Stop;
use crate::store::local::User;

#[derive(Debug)]
pub(crate) struct Engine {
    pub(crate) store: Arc<User>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) policy: Policy,
    pub(crate) leases: Leases,
    pub(crate) scope: Scope,
    pub(crate) scope_label: Arc<str>,
    pub(crate) identifier: Identifier,
    pub(crate) dead_letters: Option<Arc<dyn DeadLetters>>,
    pub(crate) last_errors: LastErrors,
    pub(crate) retry_rejected: bool,
    pub(crate) spans: Spans,
    pub(crate) mode: ModeSwitch,
    pub(crate) observer: Observer,
    /// Places, by their bytes, of outcomes that are stored with nobody waiting for it.
    pub(crate) late: Arc<Semaphore>,
}

/// What a claim came to.
#[allow(clippy::large_enum_variant, reason = "taken apart at once, where it is made")]
pub(crate) enum Claimed {
    /// The handler is to run.
    Run(Lease, Start),
    /// Decided without a run.
    Decided(Disposition),
}

/// What storing an outcome came to.
#[allow(clippy::large_enum_variant, reason = "taken apart at once, where it is made")]
pub(crate) enum Stored {
    As(Disposition),
    /// What the transaction had read has changed: run the handler again, under the same claim.
    RunAgain(Lease),
}

impl Engine {
    /// Finds out what `delivery` is. Asked until it has answered, and then never again: the answer goes with its
    /// delivery to all that comes after.
    pub(crate) async fn identify(
        &self,
        delivery: &Delivery,
        stop: Stop<'_>,
    ) -> Result<Identified, Unsettled> {
        let limit = match self.mode.get() {
            Mode::Enforce => self.longest_call(),
            Mode::Observe | Mode::Off => self.longest_call().min(ASK_MOST),
        };
        let found = tokio::select! {
            biased;
            found = timeout(&*self.clock, limit, self.identifier.ask(delivery)) => found,
            () = stop.asked() => return Err(Unsettled::Cancelled),
        };
        let found = found.unwrap_or_else(|| Err(NotNow::new(format!("no answer within {limit:?}"))));
        found.map_err(Unsettled::NoIdNow)
    }

    /// A message that has no key writes nothing to the store: its dead letter is named by its position.
    pub(crate) async fn without_id(&self, delivery: &Delivery, no_id: NoId) -> Disposition {
        if self.identifier.passes_over(&no_id) {
            return Disposition::Settle(Settled::Passed { result: None });
        }
        if no_id == NoId::Tombstone {
            return self.put_aside(delivery, DeadLetterReason::Tombstone, None).await;
        }
        tracing::warn!(position = %delivery.position(), problem = %no_id, "the message has no usable id");
        if self.identifier.identify.missing() == MissingIdPolicy::Fail {
            return Disposition::Unsettled(Unsettled::NoId(no_id));
        }
        self.put_aside(delivery, DeadLetterReason::BadId(no_id.to_string()), None).await
    }

    pub(crate) fn request(
        &self,
        identity: &Identity,
        token: Token,
        started: bool,
        group: Option<u32>,
    ) -> ClaimRequest {
        let Identity { key, fingerprint, .. } = identity.clone();
        ClaimRequest { key, token, fingerprint, rules: self.policy.rules(), started, group }
    }

    /// Claims what `identity` names. A call whose answer was lost is sent again under the same token, so that it finds its
    /// own claim.
    pub(crate) async fn claim(
        &self,
        identity: &Identity,
        delivery: &Delivery,
        token: Token,
        stop: Stop<'_>,
    ) -> Claimed {
        let cancelled = || Claimed::Decided(Disposition::Unsettled(Unsettled::Cancelled));
        if stop.is_asked() {
            return cancelled();
        }
        let company = tokio::select! {
            biased;
            company = Company::new(false) => company,
            () = stop.asked() => return cancelled(),
        };
        let request = self.request(identity, token, true, None);
        let sent_at = self.clock.monotonic();
        match self.call(self.store.claim(request)).await {
            Ok(ClaimAnswer::Acquired(claim)) if claim.stage == Stage::Run => {
                Claimed::Run(self.hold(claim, sent_at, delivery), Start::WithClaim(company))
            }
            answer => {
                drop(company);
                Claimed::Decided(Box::pin(self.decided(answer, sent_at, identity, delivery)).await)
            }
        }
    }

    /// What becomes of a message by an answer to its claim, sent at `sent_at`, that runs no handler.
    pub(crate) async fn decided(
        &self,
        answer: Result<ClaimAnswer, StoreError>,
        sent_at: Duration,
        identity: &Identity,
        delivery: &Delivery,
    ) -> Disposition {
        let key = &identity.key;
        let answer = match (answer, identity.content) {
            // The store compares no two versions of fingerprints: an older record would answer for any content.
            (Ok(done @ (ClaimAnswer::Completed(_) | ClaimAnswer::Failed(_))), Some(content)) => self
                .call(self.store.get(key))
                .await
                .map(|record| match record.and_then(|old| old.fingerprint) {
                    Some(kept) if kept.conflicts_with(&content) => ClaimAnswer::Conflict,
                    _ => done,
                }),
            (answer, _) => answer,
        };
        match answer {
            Ok(ClaimAnswer::Acquired(claim)) => {
                let lease = self.hold(claim, sent_at, delivery);
                match lease.claim.stage.clone() {
                    Stage::Run => self.leave(&lease, Unsettled::Cancelled).await,
                    Stage::DeadLetter(reason) => self.publish(lease, delivery, reason, false).await,
                }
            }
            Ok(ClaimAnswer::Completed(outcome)) => {
                self.repeat(key, delivery, outcome.attempt);
                Disposition::Settle(Settled::Duplicate(outcome))
            }
            Ok(ClaimAnswer::Failed(failed)) => {
                self.repeat(key, delivery, failed.attempts);
                Disposition::Settle(Settled::FailedBefore(failed))
            }
            Ok(ClaimAnswer::Conflict) => {
                tracing::error!(%key, position = %delivery.position(), "the id came back with another content");
                self.put_aside(delivery, DeadLetterReason::Conflict, Some(key)).await
            }
            Ok(ClaimAnswer::InProgress { retry_after }) => {
                Disposition::Later { why: Later::InProgress, retry_after }
            }
            Ok(ClaimAnswer::NotYet { retry_after, .. }) => {
                Disposition::Later { why: Later::NotYet, retry_after }
            }
            Ok(ClaimAnswer::Behind) => {
                Disposition::Later { why: Later::InProgress, retry_after: Duration::ZERO }
            }
            Err(error) if error.kind() == StoreErrorKind::Undecodable => {
                let position = delivery.position();
                tracing::error!(%key, %position, %error, "the record can't be read; the message is put aside");
                self.put_aside(delivery, DeadLetterReason::Undecodable, Some(key)).await
            }
            Err(error) => Disposition::Unsettled(self.store_failed(error)),
        }
    }

    fn repeat(&self, key: &DedupKey, delivery: &Delivery, answered_by_attempt: u32) {
        let span = self.spans.duplicate(key, delivery, answered_by_attempt);
        span.in_scope(|| tracing::debug!("answered by the stored outcome"));
    }

    /// Keeps a claim that was asked for at `sent_at`.
    pub(crate) fn hold(&self, claim: Claim, sent_at: Duration, delivery: &Delivery) -> Lease {
        if claim.interrupted {
            metrics::counter!(names::TAKEN_OVER, "scope" => self.scope_label.clone()).increment(1);
        }
        self.leases.keep(claim, Some(delivery.position().clone()), sent_at)
    }

    /// A call of the store. One that is not answered in time is one whose answer is lost.
    pub(crate) async fn call<T>(
        &self,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let limit = self.longest_call();
        timeout(&*self.clock, limit, call).await.unwrap_or_else(|| Err(no_answer(limit)))
    }

    /// The same for a batch of `count` items.
    pub(crate) async fn call_many<T>(
        &self,
        count: usize,
        call: impl Future<Output = Vec<Result<T, StoreError>>>,
    ) -> Vec<Result<T, StoreError>> {
        let limit = self.longest_call();
        let answers = timeout(&*self.clock, limit, call).await;
        answers.unwrap_or_else(|| (0..count).map(|_| Err(no_answer(limit))).collect())
    }

    /// Longer, and what is claimed or settled would no longer be worth much.
    pub(crate) fn longest_call(&self) -> Duration {
        self.policy.rules().lease / 3
    }

    pub(crate) fn refused(&self, refusal: Refusal) -> Unsettled {
        metrics::counter!(names::REFUSED, "scope" => self.scope_label.clone(), "refusal" => refusal.to_string())
            .increment(1);
        Unsettled::Refused(refusal)
    }

    pub(crate) fn store_failed(&self, error: StoreError) -> Unsettled {
        Unsettled::Store(self.note_store_error(error))
    }

    pub(crate) fn note_store_error(&self, error: StoreError) -> StoreError {
        let kind = format!("{:?}", error.kind());
        metrics::counter!(names::STORE_ERRORS, "scope" => self.scope_label.clone(), "kind" => kind)
            .increment(1);
        error
    }
}

pub(crate) fn no_answer(limit: Duration) -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, format!("the store did not answer within {limit:?}"))
}
