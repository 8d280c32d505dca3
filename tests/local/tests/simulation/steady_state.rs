//! Checks that expiry keeps up with any accepted rate, and that a service projects the size at which it levels off.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use einmal::operator::{Operator, Projection};
use einmal::store::LocalState;
use einmal::store::queue::{ListKind, QueueName, QueueStore};
use einmal::{
    Capabilities, Clock, DedupKey, DedupStore, Idempotent, MemoryConfig, MemoryStore, MessageId, Policy,
    Purged, Scope, Settings, Stats, StoreError, Timestamp,
};
use einmal_test_support::hooks::{Hooked, Hooks};
use tokio::time::{Instant, sleep};

use crate::world::SECOND;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);

type Result<T> = std::result::Result<T, StoreError>;

/// Tokio's clock. A long `tick` makes the store's maintenance rare, so that days pass quickly.
#[derive(Debug)]
struct CoarseClock {
    start: Instant,
    tick: Duration,
}

impl Clock for CoarseClock {
    fn wall(&self) -> Timestamp {
        Timestamp::MIN.after(20_000 * DAY + self.monotonic())
    }

    fn monotonic(&self) -> Duration {
        self.start.elapsed()
    }

    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(sleep(duration.max(self.tick)))
    }
}

/// One process's connection to a store in which purging takes time.
#[derive(Clone, Debug)]
struct Replica {
    store: MemoryStore,
    clock: Arc<CoarseClock>,
    local: LocalState,
    cost_per_purge: Duration,
    cost_per_record: Duration,
    largest_batch: Arc<AtomicU64>,
    /// The limit of a store that has 50 MB of other data, and takes 200 bytes for each key.
    max_bytes: Option<u64>,
}

#[async_trait::async_trait]
impl Hooks for Replica {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.store
    }

    fn capabilities(&self) -> Capabilities {
        self.store.capabilities().shared(true)
    }

    fn local_state(&self) -> Option<&LocalState> {
        Some(&self.local)
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        self.store.queue()
    }

    async fn purge_expired(&self, limit: usize) -> Result<Purged> {
        self.largest_batch.fetch_max(limit as u64, Ordering::Relaxed);
        let purged = self.store.purge_expired(limit).await?;
        sleep(self.cost_per_purge + self.cost_per_record * u32::try_from(purged.removed).unwrap()).await;
        Ok(purged)
    }

    async fn stats(&self) -> Result<Stats> {
        let mut stats = self.store.stats().await?;
        let used = 50_000_000 + 200 * stats.keys;
        (stats.bytes_on_disk, stats.bytes_left) = (Some(used), self.max_bytes.map(|max| max - used));
        Ok(stats)
    }
}

impl Replica {
    fn new(max_keys: usize, max_keys_per_scope: usize, tick: Duration) -> Self {
        let clock = Arc::new(CoarseClock { start: Instant::now(), tick });
        let config = MemoryConfig { max_keys, max_keys_per_scope, ..MemoryConfig::default() };
        let (local, cost_per_purge, cost_per_record, largest_batch, max_bytes) = Default::default();
        let store = MemoryStore::new(config, clock.clone());
        Self { store, clock, local, cost_per_purge, cost_per_record, largest_batch, max_bytes }
    }

    fn unlimited(tick: Duration) -> Self {
        Self::new(usize::MAX, usize::MAX, tick)
    }

    /// Starts a new process.
    fn start(&self, scope: &str, retention: Duration) -> Service {
        let scope = Scope::new(scope).unwrap();
        let policy = Policy::builder().lease(3 * SECOND).retention(retention).build().unwrap();
        let settings = Settings::new(scope.clone()).clock(self.clock.clone()).policy(policy);
        let replica = Self { local: LocalState::default(), ..self.clone() };
        Service { scope, idempotent: Idempotent::without_handler(Hooked(replica), settings).unwrap() }
    }

    async fn keys(&self) -> u64 {
        self.stats().await.unwrap().keys
    }

    async fn projection(&self) -> Option<Projection> {
        Operator::new(self.store.clone()).with_clock(self.clock.clone()).projection().await.unwrap()
    }
}

struct Service {
    scope: Scope,
    idempotent: Idempotent<Hooked<Replica>, ()>,
}

impl Service {
    /// Offers `count` new IDs at each `interval`, some with a duplicate. Returns how many were accepted.
    async fn load(&self, count: u64, interval: Duration, duration: Duration) -> u64 {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let (end, mut accepted) = (Instant::now() + duration, 0);
        while Instant::now() < end {
            for index in 0..count {
                let id = MessageId::new(NEXT_ID.fetch_add(1, Ordering::Relaxed).to_string()).unwrap();
                let key = DedupKey::new(self.scope.clone(), id);
                let run = async || self.idempotent.run(&key, None, async || Ok::<_, ()>(())).await.is_ok();
                accepted += u64::from(run().await && (index > 0 || run().await));
            }
            sleep(interval).await;
        }
        accepted
    }

    fn issues(&self) -> String {
        self.idempotent.store().local.health().read().reasons.concat()
    }
}

#[track_caller]
fn assert_near(actual: u64, expected: u64) {
    assert!(actual.abs_diff(expected) <= expected / 10, "{actual} is not near {expected}");
}

#[tokio::test(start_paused = true)]
async fn expiry_keeps_up_on_a_distant_store_without_slowing_new_ids() {
    let store = Replica { cost_per_purge: SECOND, ..Replica::unlimited(Duration::ZERO) };
    let service = store.start("a", 3 * SECOND);
    for _ in 0..6 {
        assert_eq!(service.load(50, SECOND / 10, 5 * SECOND).await, 2_500);
        assert!(store.keys().await <= 3_500, "{} keys", store.keys().await);
    }
}

#[tokio::test(start_paused = true)]
async fn new_ids_wait_if_expiry_cannot_keep_up() {
    // The store purges 200 IDs a second, and 500 are offered.
    let store = Replica { cost_per_record: SECOND / 200, ..Replica::unlimited(Duration::ZERO) };
    let (service, mut was_reported) = (store.start("a", 3 * SECOND), false);
    for _ in 0..9 {
        let accepted = service.load(50, SECOND / 10, 10 * SECOND).await;
        assert!(accepted >= 1_000 && store.keys().await <= 5_000, "{accepted}, {}", store.keys().await);
        was_reported |= service.issues().contains("slowed down");
    }
    sleep(30 * SECOND).await;
    assert_eq!((was_reported, store.keys().await, &*service.issues()), (true, 0, ""));
}

#[tokio::test(start_paused = true)]
async fn expiry_is_gentle_and_its_backlog_does_not_slow_a_modest_service() {
    let store = Replica { cost_per_record: SECOND / 200, ..Replica::unlimited(Duration::ZERO) };
    let service = store.start("a", 3 * SECOND);
    service.load(5, SECOND / 10, 10 * SECOND).await;
    assert_eq!(store.largest_batch.load(Ordering::Relaxed), 250);
    service.load(3_000, SECOND, SECOND).await;
    assert_eq!(service.load(5, SECOND / 10, 30 * SECOND).await, 1_500);
    assert!(store.keys().await < 400);
}

#[tokio::test(start_paused = true)]
async fn batch_of_a_slow_store_does_not_grow_into_the_timeout() {
    let store = Replica { cost_per_record: SECOND / 40, ..Replica::unlimited(Duration::ZERO) };
    let service = store.start("a", 3 * SECOND);
    service.load(1_000, MINUTE, MINUTE).await;
    assert_eq!((store.largest_batch.load(Ordering::Relaxed), store.keys().await), (250, 0));
}

#[tokio::test(start_paused = true)]
async fn one_slowed_burst_is_not_reported_for_the_rest_of_a_backlog() {
    let store = Replica { cost_per_record: SECOND / 40, ..Replica::unlimited(Duration::ZERO) };
    let service = store.start("a", 3 * SECOND);
    service.load(4_000, 12 * SECOND, SECOND).await;
    let began = Instant::now();
    service.load(300, SECOND, SECOND).await;
    assert!(began.elapsed() > 2 * SECOND, "the burst did not wait");
    service.load(1, SECOND, MINUTE).await;
    assert!(store.keys().await > 500, "the backlog has ended");
    assert_eq!(service.issues(), "");
}

#[tokio::test(start_paused = true)]
async fn projection_adds_up_replicas_survives_restarts_and_names_a_retention_that_fits() {
    let store = Replica::new(100_000, usize::MAX, 5 * SECOND);
    let services = [store.start("a", 8 * DAY), store.start("a", 8 * DAY), store.start("b", MINUTE)];
    assert_eq!(store.projection().await, None);
    let [first, second, brief] = services.each_ref().map(|service| service.load(1, 10 * SECOND, 30 * MINUTE));
    tokio::join!(first, second, brief);
    assert_near(store.projection().await.unwrap().ids, 138_240);
    for issues in services.map(|service| service.issues()) {
        assert!(issues.contains("full in 5 days") && issues.contains("at most 4 days"), "{issues}");
    }
    for (retention, fits) in [(8 * DAY, false), (4 * DAY, true)] {
        let restarted = store.start("a", retention);
        restarted.load(20, 100 * SECOND, 200 * SECOND).await;
        assert_eq!(restarted.issues().is_empty(), fits, "{}", restarted.issues());
    }
}

#[tokio::test(start_paused = true)]
async fn projection_applies_a_limit_per_scope_to_each_scope() {
    for (max_keys_per_scope, fits) in [(10_000, true), (8_000, false)] {
        let store = Replica::new(usize::MAX, max_keys_per_scope, 5 * SECOND);
        let (a, b) = (store.start("a", DAY), store.start("b", DAY));
        tokio::join!(a.load(1, 10 * SECOND, 30 * MINUTE), b.load(1, 10 * SECOND, 30 * MINUTE));
        assert_eq!(store.projection().await.unwrap().fits(), fits);
    }
}

#[tokio::test(start_paused = true)]
async fn projection_of_bytes_does_not_multiply_other_data_or_a_backlog() {
    let store = Replica { max_bytes: Some(60_000_000), ..Replica::unlimited(5 * SECOND) };
    let service = store.start("a", 8 * DAY);
    service.load(80, 10 * SECOND, 12 * MINUTE).await;
    assert!(service.issues().contains("8 MiB left"), "{}", service.issues());
    service.load(1, 10 * SECOND, 18 * MINUTE).await;
    let projection = store.projection().await.unwrap();
    assert_near(projection.bytes.unwrap() - 50_000_000, 200 * 69_120);
    assert_near(projection.capacity.unwrap(), 50_000);
    assert!(service.issues().contains("more space"), "{}", service.issues());
}

#[tokio::test(start_paused = true)]
async fn full_store_keeps_its_projection() {
    let store = Replica::new(200, usize::MAX, 5 * SECOND);
    let service = store.start("a", DAY);
    assert_eq!(service.load(1, 10 * SECOND, 2 * HOUR).await, 200);
    assert_near(store.projection().await.unwrap().ids, 8_640);
    assert!(service.issues().contains("at most 26 minutes"), "{}", service.issues());
}

#[tokio::test(start_paused = true)]
async fn projection_counts_a_nightly_batch_but_no_single_burst_and_its_rows_level_off() {
    let store = Replica::unlimited(10 * MINUTE);
    let (service, table) = (store.start("a", 8 * DAY), QueueName::new("einmal:growth").unwrap());
    for (day, batch) in [100, 100, 100, 1_000, 100, 100, 100, 100, 100, 100, 100].into_iter().enumerate() {
        service.load(1, HOUR, 12 * HOUR).await;
        service.load(batch, HOUR, HOUR).await;
        service.load(1, HOUR, 11 * HOUR).await;
        if day >= 2 {
            assert_near(store.projection().await.unwrap().ids, 8 * 123);
        }
    }
    let rows = store.queue().unwrap().list(&table, ListKind::Dead, None, 100).await.unwrap().entries.len();
    assert!(rows <= 44, "{rows} rows");
}

#[tokio::test(start_paused = true)]
async fn projection_of_office_hours_outlasts_the_weekend_but_not_an_idle_week() {
    let store = Replica::unlimited(10 * MINUTE);
    let service = store.start("a", 8 * DAY);
    for (day, hour) in (0..10).flat_map(|day| (0..24).map(move |hour| (day, hour))) {
        let is_open = day % 7 < 5 && (9..17).contains(&hour);
        service.load(if is_open { 10 } else { 0 }, HOUR, HOUR).await;
        if day >= 3 {
            let ids = store.projection().await.map_or(0, |projection| projection.ids);
            assert!(ids.abs_diff(640) <= 80, "{ids} IDs on day {day} at hour {hour}");
        }
    }
    sleep(6 * DAY).await;
    assert_eq!(store.projection().await, None);
}
