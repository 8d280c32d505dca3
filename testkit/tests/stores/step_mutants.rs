//! Mutation tests for the steps suite: each deliberate bug must fail the case that covers it.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{Claim, Fence, Refusal};
use einmal::store::steps::{StepPage, StepStore, StepWrite, StoredStep};
use einmal::{DedupKey, DedupStore, MemoryConfig, MemoryStore, StoreError};
use einmal_test_support::hooks::{Hooked, Hooks};
use einmal_testkit::ManualClock;
use einmal_testkit::conformance::{Bounds, Harness, steps};

type Result<T, E = StoreError> = std::result::Result<T, E>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    HidesRefusals,
    LastWriteWins,
    StoresStepsInTheRecord,
    RemovesEveryFence,
    ListsOnePage,
}

macro_rules! mutants {
    ($($test:ident: $bug:ident fails $case:ident;)*) => {$(
        #[tokio::test]
        #[should_panic(expected = "left == right")]
        async fn $test() {
            steps::$case(&Mutant::new(Bug::$bug)).await;
        }
    )*};
}

mutants! {
    suite_detects_accepted_write_of_a_former_owner: HidesRefusals fails only_the_owner_writes_steps;
    suite_detects_write_that_a_new_owner_misses: HidesRefusals fails new_owner_reads_every_accepted_step;
    suite_detects_ignored_revisions: LastWriteWins fails only_a_newer_write_replaces_a_step;
    suite_detects_steps_that_expire: StoresStepsInTheRecord fails steps_outlive_their_record;
    suite_detects_removal_without_fencing: RemovesEveryFence fails removal_spares_steps_of_later_claims;
    suite_detects_incomplete_scan: ListsOnePage fails keys_with_steps_are_listed_during_removal;
}

/// An in-memory store with a bug, which is also its own harness.
#[derive(Clone, Debug)]
struct Mutant {
    bug: Bug,
    clock: ManualClock,
    inner: MemoryStore,
}

impl Mutant {
    fn new(bug: Bug) -> Self {
        let clock = ManualClock::new();
        Self { bug, inner: MemoryStore::new(MemoryConfig::default(), clock.shared()), clock }
    }

    fn correct(&self) -> &dyn StepStore {
        self.inner.steps().unwrap()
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
impl StepStore for Mutant {
    async fn read_steps(&self, key: &DedupKey) -> Result<Vec<StoredStep>> {
        if self.bug == Bug::StoresStepsInTheRecord && self.inner.get(key).await?.is_none() {
            return Ok(Vec::new());
        }
        self.correct().read_steps(key).await
    }

    async fn write_step(&self, claim: &Claim, step: StepWrite) -> Result<Result<(), Refusal>> {
        if self.bug == Bug::LastWriteWins {
            self.remove_step(&claim.key, &step.name, claim.fence).await?;
        }
        let response = self.correct().write_step(claim, step).await?;
        Ok(if self.bug == Bug::HidesRefusals { Ok(()) } else { response })
    }

    async fn remove_steps(&self, mut keys: Vec<(DedupKey, Fence)>) -> Result<()> {
        if self.bug == Bug::RemovesEveryFence {
            keys.iter_mut().for_each(|(_, fence)| *fence = Fence::new(u64::MAX));
        }
        self.correct().remove_steps(keys).await
    }

    async fn remove_step(&self, key: &DedupKey, name: &str, up_to: Fence) -> Result<()> {
        self.correct().remove_step(key, name, up_to).await
    }

    async fn keys_with_steps(&self, after: Option<Bytes>, limit: usize) -> Result<StepPage> {
        let StepPage { keys, next } = self.correct().keys_with_steps(after, limit).await?;
        Ok(StepPage { keys, next: next.filter(|_| self.bug != Bug::ListsOnePage) })
    }
}

impl Hooks for Mutant {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.inner
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        Some(self)
    }
}
