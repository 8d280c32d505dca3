//! Checks that many jobs share a take that waits for a sync, as on Redis with `appendfsync everysec`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{SettleAnswer, SettleRequest, Token};
use einmal::jobs::Jobs;
use einmal::store::LocalState;
use einmal::store::queue::{
    AcceptAnswer, AcceptRequest, BlockedKeysPage, Counts, Entry, EntryId, EntryLocation, FirstEntry,
    Handover, HandoverResponse, History, InOrderQueue, ListKind, NoteRequest, Page, Progress, QueueChanges,
    QueueName, QueueStore, ShardAssignment, Take, TakenBatch, Verdict, Wake,
};
use einmal::{Capabilities, DedupStore, MemoryStore, StoreError};
use einmal_test_support::hooks::{Hooked, Hooks};
use einmal_testkit::FaultyStore;
use tokio::time::sleep;

use super::{Pool, SECOND, simulate, taking};

type Result<T> = std::result::Result<T, StoreError>;

/// A take waits for the sync of earlier writes, and then for its own.
const TAKE_TIME: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct SlowTakes {
    store: Arc<FaultyStore<MemoryStore>>,
    /// The size of each take that has returned entries.
    sizes: Mutex<Vec<usize>>,
}

impl Hooks for SlowTakes {
    fn wrapped(&self) -> &dyn DedupStore {
        &*self.store
    }

    fn capabilities(&self) -> Capabilities {
        self.wrapped().capabilities().shared(true)
    }

    fn local_state(&self) -> Option<&LocalState> {
        self.wrapped().local_state()
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        Some(self)
    }
}

/// Implements a trait with the methods in braces, and forwards the listed ones to the wrapped store.
macro_rules! forward {
    ($trait:ident { $($own:tt)* } $($name:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {
        #[async_trait]
        impl $trait for SlowTakes {
            $($own)*

            $(async fn $name(&self, $($argument: $type),*) -> $output {
                $trait::$name(&*self.store, $($argument),*).await
            })*
        }
    };
}

forward! {
    QueueStore {
        fn in_order(&self) -> Option<&dyn InOrderQueue> {
            Some(self)
        }
    }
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
    join_pool(worker: Token, queue: &QueueName, lease: Duration) -> Result<Option<Counts>>;
    finish_pooled(queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<()>;
}

forward! {
    InOrderQueue {
        async fn take_in_order(&self, worker: Token, take: Take) -> Result<TakenBatch> {
            let batch = InOrderQueue::take_in_order(&*self.store, worker, take).await?;
            sleep(TAKE_TIME).await;
            if !batch.entries.is_empty() {
                self.sizes.lock().unwrap().push(batch.entries.len());
            }
            Ok(batch)
        }
    }
    hand_over(requests: Vec<Handover>) -> Result<Vec<HandoverResponse>>;
    blocked_keys(queue: &QueueName, after: Option<u64>, limit: usize) -> Result<BlockedKeysPage>;
    count_blocked_keys(queue: &QueueName) -> Result<u64>;
    first_entries(queue: &QueueName, orders: Vec<u64>) -> Result<Vec<Option<FirstEntry>>>;
    wake(queue: &QueueName, keys: Wake) -> Result<u64>;
}

fn with_slow_takes(pool: Pool) -> (Pool, Arc<Hooked<SlowTakes>>) {
    let store = Arc::new(Hooked(SlowTakes { store: pool.store.clone(), sizes: Mutex::default() }));
    let jobs = Jobs::builder(store.clone(), "slow").clock(pool.clock.clone()).build().unwrap();
    (Pool { jobs, ..pool }, store)
}

#[test]
fn burst_of_jobs_shares_few_slow_takes() {
    // The longer jobs are not prefetched, but each take still fills all slots.
    for (handlers, millis, max_takes) in [(64, 1, 12), (1, 1, 20), (64, 300, 35)] {
        simulate(0, async |pool| {
            let (pool, store) = with_slow_takes(pool);
            pool.enqueue(2000, 0, taking(Duration::from_millis(millis))).await;
            pool.start(pool.worker(handlers));
            let done = pool.done_after(120 * SECOND).await;
            let sizes = store.sizes.lock().unwrap().clone();
            assert_eq!(done, 2000, "{handlers} handlers of {millis} ms: {sizes:?}");
            assert!(sizes.len() <= max_takes, "{handlers} handlers of {millis} ms: {sizes:?}");
        });
    }
}

#[test]
fn slow_takes_prefetch_no_long_jobs() {
    simulate(0, async |pool| {
        let (pool, store) = with_slow_takes(pool);
        pool.enqueue(100, 0, taking(20 * SECOND)).await;
        pool.start(pool.worker(4));
        sleep(15 * SECOND).await;
        assert_eq!(*store.sizes.lock().unwrap(), [4]);
    });
}
