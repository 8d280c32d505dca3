//! Wraps the store of a crash test, to crash around the writes of steps and to skip the delays between attempts.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Fence, ForceAnswer, ForgetAnswer, Record, Refusal, SettleAnswer,
    SettleRequest,
};
use einmal::store::LocalState;
use einmal::store::queue::QueueStore;
use einmal::store::steps::{StepPage, StepStore, StepWrite, StoredStep};
use einmal::{Capabilities, DedupKey, DedupStore, Purged, Stats, StepState, StoreError, Timestamp};

use super::injector::{Injector, uncounted};
use crate::testing::or_panic;

#[derive(Clone, Debug)]
pub(super) struct InterruptibleStore {
    pub(super) inner: Arc<dyn DedupStore>,
    pub(super) injector: Arc<Injector>,
}

impl InterruptibleStore {
    fn inner_steps(&self) -> &dyn StepStore {
        or_panic(self.inner.steps().ok_or("the store no longer supports steps"))
    }
}

#[async_trait]
impl StepStore for InterruptibleStore {
    async fn read_steps(&self, key: &DedupKey) -> Result<Vec<StoredStep>, StoreError> {
        uncounted(self.inner_steps().read_steps(key)).await
    }

    async fn write_step(&self, claim: &Claim, step: StepWrite) -> Result<Result<(), Refusal>, StoreError> {
        let event = match StepState::of(&step.value) {
            Some(StepState::Started) => format!("the start of step `{}` is recorded", step.name),
            _ => format!("step `{}` is recorded", step.name),
        };
        self.injector.crash_point(&format!("before {event}")).await;
        let response = uncounted(self.inner_steps().write_step(claim, step)).await;
        self.injector.crash_point(&format!("after {event}")).await;
        response
    }

    async fn remove_steps(&self, keys: Vec<(DedupKey, Fence)>) -> Result<(), StoreError> {
        self.inner_steps().remove_steps(keys).await
    }

    async fn remove_step(&self, key: &DedupKey, name: &str, up_to: Fence) -> Result<(), StoreError> {
        self.inner_steps().remove_step(key, name, up_to).await
    }

    async fn keys_with_steps(&self, after: Option<Bytes>, limit: usize) -> Result<StepPage, StoreError> {
        self.inner_steps().keys_with_steps(after, limit).await
    }
}

/// The optional methods that only operators call are not forwarded.
#[async_trait]
impl DedupStore for InterruptibleStore {
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn local_state(&self) -> Option<&LocalState> {
        self.inner.local_state()
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        self.inner.queue()
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        self.inner.steps().map(|_| self as _)
    }

    async fn settle_many(&self, mut requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>> {
        requests.iter_mut().for_each(|request| request.claim.rules.max_delay = Duration::ZERO);
        self.inner.settle_many(requests).await
    }

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>> {
        self.inner.claim_many(requests).await
    }

    async fn sync_starts(&self, claims: &[Claim]) -> Result<(), StoreError> {
        self.inner.sync_starts(claims).await
    }

    async fn get(&self, key: &DedupKey) -> Result<Option<Record>, StoreError> {
        self.inner.get(key).await
    }

    async fn store_time(&self) -> Result<Timestamp, StoreError> {
        self.inner.store_time().await
    }

    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer, StoreError> {
        self.inner.forget(key).await
    }

    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer, StoreError> {
        self.inner.force(key, retention).await
    }

    async fn expired_claims(&self, limit: usize) -> Result<Vec<(DedupKey, Record)>, StoreError> {
        self.inner.expired_claims(limit).await
    }

    async fn purge_expired(&self, limit: usize) -> Result<Purged, StoreError> {
        self.inner.purge_expired(limit).await
    }

    async fn stats(&self) -> Result<Stats, StoreError> {
        self.inner.stats().await
    }
}
