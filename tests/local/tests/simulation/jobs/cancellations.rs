//! Checks cancellations on a store whose claims also read them, as PostgreSQL's do.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::EntryClaims;
use einmal::claim::ClaimRequest;
use einmal::jobs::{Job, Jobs};
use einmal::store::LocalState;
use einmal::store::queue::{EntryId, QueueStore};
use einmal::{Context, DedupStore, Failure, MemoryStore, StoreError};
use einmal_test_support::hooks::{Hooked, Hooks};
use einmal_testkit::FaultyStore;
use futures_util::future::BoxFuture;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::{SECOND, simulate, spawn};

type Result<T> = std::result::Result<T, StoreError>;

const JOBS: usize = 60;

#[derive(Debug)]
struct JoinedClaims {
    store: Arc<FaultyStore<MemoryStore>>,
    /// The response to a claim takes up to this many milliseconds.
    max_latency: u64,
    random: Mutex<StdRng>,
    separate_reads: AtomicUsize,
}

#[async_trait]
impl Hooks for JoinedClaims {
    fn wrapped(&self) -> &dyn DedupStore {
        &*self.store
    }

    fn local_state(&self) -> Option<&LocalState> {
        self.wrapped().local_state()
    }

    fn hooks_queue(&self) -> bool {
        true
    }

    async fn is_cancelled(&self, id: EntryId) -> Result<bool> {
        self.separate_reads.fetch_add(1, Ordering::Relaxed);
        self.store.is_cancelled(id).await
    }

    fn claim_entries(
        &self,
        requests: Vec<ClaimRequest>,
        entries: Vec<EntryId>,
    ) -> BoxFuture<'_, Option<EntryClaims>> {
        Box::pin(async {
            let mut responses = Vec::new();
            for (response, id) in self.store.claim_many(requests).await.into_iter().zip(entries) {
                let is_cancelled = self.store.is_cancelled(id).await.unwrap();
                responses.push(response.map(|response| (response, !is_cancelled)));
            }
            let latency = self.random.lock().unwrap().random_range(0..=self.max_latency);
            sleep(Duration::from_millis(latency)).await;
            Some(responses)
        })
    }
}

/// Cancels random jobs while a worker runs. Returns how long after its cancellation each job has started, and how many
/// cancellations the worker has read separately.
fn late_starts(seed: u64, max_latency: u64) -> (Vec<Duration>, usize) {
    let mut result = (Vec::new(), 0);
    simulate(seed, async |pool| {
        let random = Mutex::new(StdRng::seed_from_u64(seed));
        let hooks = JoinedClaims { store: pool.store, max_latency, random, separate_reads: 0.into() };
        let store = Arc::new(Hooked(hooks));
        let jobs = Jobs::builder(Arc::clone(&store), "q").clock(pool.clock).build().unwrap();
        jobs.enqueue_all((0..JOBS).map(|id| Job::new(id.to_string(), ""))).await.unwrap();
        let starts = Arc::new(Mutex::new(BTreeMap::new()));
        let started = Arc::clone(&starts);
        let handler = move |context: Context| {
            started.lock().unwrap().insert(context.key().id().to_string(), Instant::now());
            async {
                sleep(SECOND).await;
                Ok::<_, Failure>(())
            }
        };
        spawn(jobs.worker().concurrency(8).handle(handler).unwrap());

        let mut cancellations = BTreeMap::new();
        for _ in 0..JOBS {
            sleep(SECOND / 7).await;
            let id = store.random.lock().unwrap().random_range(0..JOBS).to_string();
            jobs.cancel(&id).await.unwrap();
            cancellations.entry(id).or_insert_with(Instant::now);
        }
        sleep(100 * SECOND).await;
        let starts = starts.lock().unwrap();
        assert!(
            (0..JOBS)
                .map(|id| id.to_string())
                .all(|id| starts.contains_key(&id) || cancellations.contains_key(&id))
        );
        let lateness = |(id, at): (&String, &Instant)| starts.get(id)?.checked_duration_since(*at);
        result = (
            cancellations.iter().filter_map(lateness).collect(),
            store.separate_reads.load(Ordering::Relaxed),
        );
    });
    result
}

#[test]
fn no_job_starts_more_than_a_second_after_its_cancellation() {
    for seed in 0..20 {
        let (late, separate_reads) = late_starts(seed, 3000);
        assert!(late.iter().all(|late| *late <= SECOND) && separate_reads > 0, "seed {seed}: {late:?}");
    }
}

#[test]
fn prompt_claim_saves_the_read_of_the_cancellation() {
    assert_eq!(late_starts(0, 20).1, 0);
}
