//! The fixture and the assertion helpers that the store cases share.
//!
//! The `expect_*` functions at the end of this file unwrap a response of the expected kind, and panic on any other.

use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Failing, Phase, Record, Refusal, Rules, SettleAnswer, SettleRequest,
    Standing, Token, Transition,
};
use einmal::{
    DedupKey, DedupStore, DedupStoreExt, FailReason, Failed, Fingerprint, MessageId, Outcome, Scope, Stats,
};

use super::{Bounds, Harness};

/// A store under test, with its harness and the rules for its claims.
pub(super) struct Fixture<'h, H: Harness> {
    pub(super) harness: &'h H,
    pub(super) store: H::Store,
    pub(super) rules: Rules,
}

pub(super) fn key(scope: &str, id: &str) -> DedupKey {
    DedupKey::new(Scope::new(scope).unwrap(), MessageId::new(id).unwrap())
}

pub(super) fn fingerprint_of(content: &str) -> Fingerprint {
    Fingerprint::raw(Some(content.as_bytes()))
}

pub(super) fn retryable_failure(delay: Duration) -> Transition {
    Transition::Fail(Failing::Retry { delay })
}

pub(super) fn rejection(reason: &str) -> Transition {
    Transition::Fail(Failing::ForGood(FailReason::Rejected(reason.to_owned())))
}

pub(super) fn completion(result: &str) -> Transition {
    Transition::Complete { result: Some(Bytes::copy_from_slice(result.as_bytes())) }
}

pub(super) const fn immediate_release() -> Transition {
    Transition::Release { delay: Duration::ZERO }
}

impl<'h, H: Harness> Fixture<'h, H> {
    pub(super) async fn open(harness: &'h H) -> Self {
        Self::open_bounded(harness, Bounds::default()).await
    }

    async fn open_bounded(harness: &'h H, bounds: Bounds) -> Self {
        Self { harness, store: harness.open(bounds).await, rules: harness.rules() }
    }

    /// Reopens the store after a simulated crash. Returns `None` if the store is not durable.
    pub(super) async fn crash(self) -> Option<Self> {
        let durable = self.store.capabilities().durable;
        let store = self.harness.crash(self.store).await;
        assert_eq!(store.is_some(), durable, "the harness must reopen a store if and only if it is durable");
        Some(Self { harness: self.harness, store: store?, rules: self.rules })
    }

    /// Reopens the store after a graceful shutdown. Returns `None` if the store is not durable.
    pub(super) async fn reopen(self) -> Option<Self> {
        let durable = self.store.capabilities().durable;
        let store = self.harness.reopen(self.store).await;
        assert_eq!(store.is_some(), durable, "the harness must reopen a store if and only if it is durable");
        Some(Self { harness: self.harness, store: store?, rules: self.rules })
    }

    pub(super) fn request(&self, id: &str) -> ClaimRequest {
        ClaimRequest {
            key: key("scope", id),
            token: Token::random(),
            fingerprint: None,
            rules: self.rules,
            started: false,
            group: None,
        }
    }

    pub(super) fn request_in(&self, scope: &str, id: &str) -> ClaimRequest {
        ClaimRequest { key: key(scope, id), ..self.request(id) }
    }

    /// Returns a claim request whose handler starts immediately.
    pub(super) fn started_request(&self, id: &str) -> ClaimRequest {
        ClaimRequest { started: true, ..self.request(id) }
    }

    pub(super) fn request_with_content(&self, id: &str, content: &str) -> ClaimRequest {
        ClaimRequest { fingerprint: Some(fingerprint_of(content)), ..self.request(id) }
    }

    pub(super) async fn send_claim(&self, request: ClaimRequest) -> ClaimAnswer {
        self.store.claim(request).await.unwrap()
    }

    /// Sends a claim request for `id`, and returns the response.
    pub(super) async fn claim(&self, id: &str) -> ClaimAnswer {
        self.send_claim(self.request(id)).await
    }

    /// Claims `id` without starting its handler, and asserts that the key is acquired.
    pub(super) async fn acquire(&self, id: &str) -> Claim {
        expect_acquired(self.claim(id).await)
    }

    /// Claims `id`, asserts that the key is acquired, and records that its handler has started.
    pub(super) async fn start(&self, id: &str) -> Claim {
        let claim = expect_acquired(self.send_claim(self.started_request(id)).await);
        if claim.alone {
            // An isolated claim must record its start separately.
            assert_eq!(self.apply(&claim, Transition::Started).await, Standing::Held);
        }
        claim
    }

    pub(super) async fn settle(&self, claim: &Claim, transition: Transition) -> SettleAnswer {
        self.store.settle(claim, transition).await.unwrap()
    }

    /// Requests a transition and asserts that it is applied.
    pub(super) async fn apply(&self, claim: &Claim, transition: Transition) -> Standing {
        expect_applied(self.settle(claim, transition).await)
    }

    /// Requests a transition and asserts that it is refused.
    pub(super) async fn expect_refusal(&self, claim: &Claim, transition: Transition) -> Refusal {
        expect_refused(self.settle(claim, transition).await)
    }

    /// Claims `id` and rejects it. Returns the claim, which now holds the pending dead letter.
    pub(super) async fn run_to_pending_dead_letter(&self, id: &str) -> Claim {
        let claim = self.start(id).await;
        expect_pending_dead_letter(self.apply(&claim, rejection("no")).await);
        claim
    }

    /// Claims `id` and completes it with `result`.
    pub(super) async fn run_to_completion(&self, id: &str, result: &str) -> Claim {
        let claim = self.start(id).await;
        assert_eq!(self.apply(&claim, completion(result)).await, Standing::Completed);
        claim
    }

    /// Claims `id`, rejects it, and records its dead letter as published.
    pub(super) async fn run_to_dead_letter(&self, id: &str) -> Claim {
        let claim = self.run_to_pending_dead_letter(id).await;
        assert_eq!(self.apply(&claim, Transition::DeadLettered).await, Standing::DeadLettered);
        claim
    }

    pub(super) async fn record(&self, id: &str) -> Option<Record> {
        self.store.get(&key("scope", id)).await.unwrap()
    }

    /// Returns the name of the record's phase, or "absent" if `id` has no record.
    pub(super) async fn phase(&self, id: &str) -> &'static str {
        self.record(id).await.map_or("absent", |record| record.phase_name())
    }

    pub(super) async fn stats(&self) -> Stats {
        self.store.stats().await.unwrap()
    }

    /// Returns whether the store counts its keys, which limits and purges depend on.
    pub(super) fn counts_keys(&self) -> bool {
        self.store.capabilities().counts_keys
    }

    pub(super) async fn assert_key_count(&self, keys: u64) {
        if self.counts_keys() {
            assert_eq!(self.stats().await.keys, keys);
        }
    }

    /// Opens a store with these limits. Returns `None` if the store does not enforce limits itself.
    pub(super) async fn open_if_bounded(harness: &'h H, bounds: Bounds) -> Option<Self> {
        Some(Self::open_bounded(harness, bounds).await).filter(Self::counts_keys)
    }

    pub(super) async fn advance(&self, by: Duration) {
        self.harness.advance(by).await;
    }

    /// Advances time until all current leases have expired.
    pub(super) async fn expire_leases(&self) {
        self.advance(self.rules.lease).await;
    }

    /// Advances time until all current records have expired.
    pub(super) async fn expire_records(&self) {
        self.advance(self.rules.retention.max(self.rules.lease)).await;
    }

    /// Returns a backoff that is well below the maximum.
    pub(super) fn delay(&self) -> Duration {
        self.rules.max_delay / 2
    }
}

pub(super) fn settle_request(claim: &Claim, transition: Transition, group: Option<u32>) -> SettleRequest {
    SettleRequest { claim: claim.clone(), verb: transition, group }
}

#[track_caller]
pub(super) fn expect_acquired(response: ClaimAnswer) -> Claim {
    match response {
        ClaimAnswer::Acquired(claim) => claim,
        other => panic!("expected Acquired, not {other:?}"),
    }
}

#[track_caller]
pub(super) fn expect_in_progress(response: ClaimAnswer) -> Duration {
    match response {
        ClaimAnswer::InProgress { retry_after } => retry_after,
        other => panic!("expected InProgress, not {other:?}"),
    }
}

#[track_caller]
pub(super) fn expect_not_yet(response: ClaimAnswer) -> Duration {
    match response {
        ClaimAnswer::NotYet { retry_after, .. } => retry_after,
        other => panic!("expected NotYet, not {other:?}"),
    }
}

#[track_caller]
pub(super) fn expect_completed(response: ClaimAnswer) -> Outcome {
    match response {
        ClaimAnswer::Completed(outcome) => outcome,
        other => panic!("expected Completed, not {other:?}"),
    }
}

#[track_caller]
pub(super) fn expect_failed(response: ClaimAnswer) -> Failed {
    match response {
        ClaimAnswer::Failed(failed) => failed,
        other => panic!("expected Failed, not {other:?}"),
    }
}

#[track_caller]
pub(super) fn expect_applied(response: SettleAnswer) -> Standing {
    match response {
        SettleAnswer::Applied(standing) => standing,
        SettleAnswer::Refused(refusal) => panic!("expected Applied, not Refused({refusal:?})"),
    }
}

#[track_caller]
pub(super) fn expect_refused(response: SettleAnswer) -> Refusal {
    match response {
        SettleAnswer::Refused(refusal) => refusal,
        SettleAnswer::Applied(standing) => panic!("expected Refused, not Applied({standing:?})"),
    }
}

#[track_caller]
pub(super) fn expect_pending_dead_letter(standing: Standing) -> FailReason {
    match standing {
        Standing::Owed(reason) => reason,
        other => panic!("expected Owed, not {other:?}"),
    }
}

/// Asserts that the key was released, and returns the time until it can be claimed.
#[track_caller]
pub(super) fn expect_released(standing: Standing) -> Duration {
    match standing {
        Standing::Released { retry_after, .. } => retry_after,
        other => panic!("expected Released, not {other:?}"),
    }
}

pub(super) const fn is_released(record: &Record) -> bool {
    matches!(record.phase, Phase::Released { .. })
}
