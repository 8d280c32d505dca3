//! Mutation tests for the cases of `erase_outcome`: each deliberate bug must fail its case, and a store without the
//! method must pass them all.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{ClaimAnswer, ClaimRequest, Fence, SettleAnswer, SettleRequest, Token};
use einmal::store::queue::{
    AcceptAnswer, AcceptRequest, Counts, Entry, EntryId, EntryLocation, History, ListKind, NoteRequest, Page,
    Progress, QueueChanges, QueueName, QueueStore, ShardAssignment, Take, TakenBatch, Verdict,
};
use einmal::{DedupKey, DedupStore, DedupStoreExt, MemoryConfig, MemoryStore, Policy, StoreError};
use einmal_test_support::hooks::{Hooked, Hooks};
use einmal_testkit::__private::applies;
use einmal_testkit::ManualClock;
use einmal_testkit::conformance::queue::erase;
use einmal_testkit::conformance::{Bounds, Harness};

type Result<T> = std::result::Result<T, StoreError>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Erasure {
    Unsupported,
    OnlyReportsSuccess,
    IgnoresTheGeneration,
    ForgetsAndCompletesAgain,
}

/// A case that does not apply would fail the generated test of a store whose `without` was written for 0.1.4.
#[tokio::test]
async fn store_without_erase_outcome_passes_without_declaring_it() {
    let store = || Mutant::new(Erasure::Unsupported);
    assert!(applies(Box::pin(erase::erasing_removes_only_the_content_of_an_outcome(&store()))).await);
    assert!(applies(Box::pin(erase::erasing_spares_unfinished_and_later_records(&store()))).await);
    assert!(applies(Box::pin(erase::duplicate_does_not_run_during_an_erasure(&store()))).await);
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

    fn correct(&self) -> &dyn QueueStore {
        self.inner.queue().unwrap()
    }

    async fn erase(&self, key: &DedupKey, generation: Fence) -> Result<Option<bool>> {
        match self.erasure {
            Erasure::Unsupported => Ok(None),
            Erasure::OnlyReportsSuccess => Ok(Some(true)),
            Erasure::IgnoresTheGeneration => {
                let current = self.inner.get(key).await?.map_or(generation, |record| record.generation);
                self.correct().erase_outcome(key, current).await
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
                Ok(Some(true))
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

impl Hooks for Mutant {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.inner
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        Some(self)
    }
}

/// Implements `QueueStore` with the mutant's erasure, and forwards the required methods.
macro_rules! forward {
    ($($method:ident($($argument:ident: $type:ty),*) -> $output:ty;)+) => {
        #[async_trait]
        impl QueueStore for Mutant {
            async fn erase_outcome(&self, key: &DedupKey, generation: Fence) -> Result<Option<bool>> {
                self.erase(key, generation).await
            }

            $(async fn $method(&self, $($argument: $type),*) -> $output {
                self.correct().$method($($argument),*).await
            })+
        }
    };
}

forward! {
    settle_with(requests: Vec<(SettleRequest, QueueChanges)>) -> Vec<Result<SettleAnswer>>;
    push(entries: Vec<Entry>) -> Result<()>;
    accept(requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>>;
    hold(holder: Token, queues: Vec<(QueueName, Duration)>) -> Result<Vec<ShardAssignment>>;
    release(holder: Token, queue: &QueueName, shards: Option<Vec<u32>>) -> Result<()>;
    take(take: Take) -> Result<TakenBatch>;
    finish(queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<Vec<bool>>;
    note(id: EntryId, request: NoteRequest) -> Result<Option<Progress>>;
    bury(entry: Entry, reason: String, history: History) -> Result<()>;
    look() -> Result<Vec<Counts>>;
    list(queue: &QueueName, kind: ListKind, after: Option<Bytes>, limit: usize) -> Result<Page>;
    resend(queue: &QueueName, numbers: Vec<u64>) -> Result<u64>;
    discard(queue: &QueueName, numbers: Vec<u64>) -> Result<u64>;
}
