//! Checks that many jobs share a take that waits for a sync, as on Redis with `appendfsync everysec`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::claim::Token;
use einmal::jobs::Jobs;
use einmal::store::LocalState;
use einmal::store::queue::{Take, TakenBatch};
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

#[async_trait]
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

    fn hooks_queue(&self) -> bool {
        true
    }

    async fn take_in_order(&self, worker: Token, take: Take) -> Result<TakenBatch> {
        let batch = self.wrapped_queue().take_in_order(worker, take).await?;
        sleep(TAKE_TIME).await;
        if !batch.entries.is_empty() {
            self.sizes.lock().unwrap().push(batch.entries.len());
        }
        Ok(batch)
    }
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
