//! Mutation tests for the cases of `erase_outcome`: each deliberate bug must fail its case.

use std::time::Duration;

use async_trait::async_trait;
use einmal::claim::{ClaimAnswer, ClaimRequest, Fence, Token};
use einmal::{DedupKey, DedupStore, DedupStoreExt, MemoryConfig, MemoryStore, Policy, StoreError};
use einmal_test_support::hooks::{Hooked, Hooks};
use einmal_testkit::ManualClock;
use einmal_testkit::conformance::queue::erase;
use einmal_testkit::conformance::{Bounds, Harness};

type Result<T> = std::result::Result<T, StoreError>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Erasure {
    OnlyReportsSuccess,
    IgnoresTheGeneration,
    ForgetsAndCompletesAgain,
}

#[tokio::test]
#[should_panic(expected = "the record of completed")]
async fn suite_detects_erasure_that_leaves_the_result() {
    erase::erasing_removes_only_the_content_of_an_outcome(&Mutant::new(Erasure::OnlyReportsSuccess)).await;
}

#[tokio::test]
#[should_panic(expected = "the response for reused")]
async fn suite_detects_erasure_of_a_later_generation() {
    erase::erasing_spares_unfinished_and_later_records(&Mutant::new(Erasure::IgnoresTheGeneration)).await;
}

#[tokio::test]
#[should_panic(expected = "expected Completed, not Acquired")]
async fn suite_detects_erasure_in_two_writes() {
    erase::duplicate_does_not_run_during_an_erasure(&Mutant::new(Erasure::ForgetsAndCompletesAgain)).await;
}

/// An in-memory store with its own `erase_outcome`, which is also its own harness.
#[derive(Clone, Debug)]
struct Mutant {
    erasure: Erasure,
    clock: ManualClock,
    inner: MemoryStore,
}

impl Mutant {
    fn new(erasure: Erasure) -> Self {
        let clock = ManualClock::new();
        Self { erasure, inner: MemoryStore::new(MemoryConfig::default(), clock.shared()), clock }
    }

    async fn erase(&self, key: &DedupKey, generation: Fence) -> Result<bool> {
        match self.erasure {
            Erasure::OnlyReportsSuccess => Ok(true),
            Erasure::IgnoresTheGeneration => {
                let current = self.inner.get(key).await?.map_or(generation, |record| record.generation);
                self.wrapped_queue().erase_outcome(key, current).await
            }
            Erasure::ForgetsAndCompletesAgain => {
                let _ = self.inner.forget(key).await?;
                tokio::task::yield_now().await;
                let request = ClaimRequest {
                    key: key.clone(),
                    token: Token::random(),
                    fingerprint: None,
                    rules: Policy::default().rules(),
                    started: true,
                    group: None,
                };
                if let ClaimAnswer::Acquired(claim) = self.inner.claim(request).await? {
                    let _ = self.inner.complete(&claim, None).await?;
                }
                Ok(true)
            }
        }
    }
}

#[async_trait]
impl Harness for Mutant {
    type Store = Hooked<Self>;

    async fn open(&self, _: Bounds) -> Self::Store {
        Hooked(self.clone())
    }

    async fn advance(&self, by: Duration) {
        self.clock.advance(by);
    }
}

#[async_trait]
impl Hooks for Mutant {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.inner
    }

    fn hooks_queue(&self) -> bool {
        true
    }

    async fn erase_outcome(&self, key: &DedupKey, generation: Fence) -> Result<bool> {
        self.erase(key, generation).await
    }
}
