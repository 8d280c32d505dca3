//! Fault injection for a `FaultyStore`'s steps.

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{Claim, Fence, Refusal};
use einmal::store::steps::{StepPage, StepStore, StepWrite, StoredStep};
use einmal::{DedupKey, DedupStore, StoreError, StoreErrorKind};

use super::{FaultyStore, Method};

impl<S: DedupStore> FaultyStore<S> {
    fn inner_steps(&self) -> Result<&dyn StepStore, StoreError> {
        self.inner.steps().ok_or_else(|| {
            StoreError::new(StoreErrorKind::Misuse, "the wrapped store does not implement `StepStore`")
        })
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<S: DedupStore> StepStore for FaultyStore<S> {
    async fn read_steps(&self, key: &DedupKey) -> Result<Vec<StoredStep>, StoreError> {
        self.faults.inject(Method::Get, self.inner_steps()?.read_steps(key)).await
    }

    async fn write_step(&self, claim: &Claim, step: StepWrite) -> Result<Result<(), Refusal>, StoreError> {
        self.faults.inject(Method::SettleMany, self.inner_steps()?.write_step(claim, step)).await
    }

    async fn remove_steps(&self, keys: Vec<(DedupKey, Fence)>) -> Result<(), StoreError> {
        self.faults.inject(Method::Forget, self.inner_steps()?.remove_steps(keys)).await
    }

    async fn remove_step(&self, key: &DedupKey, name: &str, up_to: Fence) -> Result<(), StoreError> {
        self.faults.inject(Method::Forget, self.inner_steps()?.remove_step(key, name, up_to)).await
    }

    async fn keys_with_steps(&self, after: Option<Bytes>, limit: usize) -> Result<StepPage, StoreError> {
        self.faults.inject(Method::Get, self.inner_steps()?.keys_with_steps(after, limit)).await
    }
}
