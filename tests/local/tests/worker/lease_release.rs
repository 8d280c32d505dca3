//! Tests that a graceful shutdown leaves no lease behind, even if it interrupts a call that acquires or renews one.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::claim::Token;
use einmal::jobs::Jobs;
use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::relay::Relay;
use einmal::store::LocalState;
use einmal::store::queue::{Counts, QueueName, QueueStore, ShardAssignment};
use einmal::worker::Lanes;
use einmal::{Clock, Context, DedupStore, Failure, MemoryConfig, MemoryStore, StoreError};
use einmal_test_support::hooks::{Hooked, Hooks};
use einmal_testkit::ManualClock;

use crate::common::outbox::{RunningRelay, ScriptedDestination, run_until};
use crate::common::{
    LEASE, MemoryDeadLetters, SECOND, config, delivery, drive, run_until_idle, settings, start,
};
use crate::jobs::RunningJobWorker;

type Result<T> = std::result::Result<T, StoreError>;

/// The delays of the interrupted call. The release overtakes both, and the shutdown can wait only for the first.
const DELAYS: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(3600)];

/// A store that delays one call that acquires a lease. Like a server, it applies that call even if it is cancelled.
#[derive(Clone, Debug)]
struct Server {
    store: MemoryStore,
    clock: ManualClock,
    /// The number of the delayed call, counting from one, and its delay.
    delayed: (usize, Duration),
    /// The queue of each acquiring call so far.
    calls: Arc<Mutex<Vec<QueueName>>>,
    /// Locked while a caller waits for the delayed call, as it would occupy a connection.
    connection: Arc<tokio::sync::Mutex<()>>,
}

impl Server {
    fn cases() -> impl Iterator<Item = Self> {
        (1..=6).flat_map(|nth| DELAYS.map(|delay| (nth, delay))).map(|delayed| {
            let clock = ManualClock::new();
            let store = MemoryStore::new(MemoryConfig::default(), clock.shared());
            Self { store, clock, delayed, calls: Arc::default(), connection: Arc::default() }
        })
    }

    async fn acquire<T: Send + 'static>(
        &self,
        queue: QueueName,
        call: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let ((nth, delay), clock) = (self.delayed, self.clock.clone());
        self.calls.lock().unwrap().push(queue);
        if self.call_count() != nth {
            return call.await;
        }
        let delayed = async move {
            clock.sleep(delay).await;
            call.await
        };
        let _connection = self.connection.lock().await;
        tokio::spawn(delayed).await.unwrap()
    }

    fn call_count(&self) -> usize {
        self.calls.lock().unwrap().len()
    }

    /// Awaits `stop` during the delayed call, and asserts that a successor gets everything. Returns the number of
    /// queues that were used.
    async fn assert_released_by(&self, stop: impl Future<Output = ()>) -> usize {
        run_until(&self.clock, async || self.call_count() >= self.delayed.0).await;
        let stopping_since = self.clock.monotonic();
        drive(&self.clock, stop).await;
        assert!(self.clock.monotonic() - stopping_since <= 2 * SECOND, "{:?}", self.delayed);
        self.clock.advance(DELAYS[0]);
        run_until_idle().await;
        assert!(self.connection.try_lock().is_ok(), "a call outlives its caller: {:?}", self.delayed);
        let queues: BTreeSet<_> = self.calls.lock().unwrap().iter().cloned().collect();
        for queue in &queues {
            let pool = self.store.join_pool(Token::random(), queue, Duration::ZERO).await.unwrap();
            assert!(!pool.is_held, "{queue:?} has a member: {:?}", self.delayed);
            let successor = self.store.hold(Token::random(), vec![(queue.clone(), LEASE)]).await.unwrap();
            assert_eq!(successor[0].leases.len(), 1, "{queue:?} has a holder: {:?}", self.delayed);
        }
        queues.len()
    }
}

#[async_trait::async_trait]
impl Hooks for Server {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.store
    }

    fn local_state(&self) -> Option<&LocalState> {
        self.store.local_state()
    }

    fn hooks_queue(&self) -> bool {
        true
    }

    async fn hold(&self, who: Token, queues: Vec<(QueueName, Duration)>) -> Result<Vec<ShardAssignment>> {
        let store = self.store.clone();
        self.acquire(queues[0].0.clone(), async move { store.hold(who, queues).await }).await
    }

    async fn join_pool(&self, who: Token, queue: &QueueName, lease: Duration) -> Result<Counts> {
        let (store, name) = (self.store.clone(), queue.clone());
        let call = async move { store.join_pool(who, &name, lease).await };
        if lease.is_zero() { call.await } else { self.acquire(queue.clone(), call).await }
    }
}

#[tokio::test]
async fn stopped_relay_holds_no_shard() {
    for server in Server::cases() {
        let builder = Relay::builder(Hooked(server.clone())).clock(server.clock.shared());
        let destination = ScriptedDestination::new(&server.clock);
        let relay = RunningRelay::spawn(builder.destination("out", destination).build().unwrap());
        let stop = async {
            relay.shutdown.cancel();
            relay.task.await.unwrap().unwrap();
        };
        server.assert_released_by(stop).await;
    }
}

#[tokio::test]
async fn stopped_job_worker_is_not_in_the_pool() {
    for server in Server::cases() {
        let store = Hooked(server.clone());
        let jobs = Jobs::builder(store.clone(), "q").clock(server.clock.shared()).build().unwrap();
        let worker = jobs.worker().build(store, |_: Context| async { Ok::<_, Failure>(()) }).unwrap();
        server.assert_released_by(RunningJobWorker::spawn(worker).stop()).await;
    }
}

#[tokio::test]
async fn stopped_consumer_holds_neither_its_redrive_nor_its_queue() {
    let mut most_queues = 0;
    for server in Server::cases() {
        let (clock, operator) = (&server.clock, Operator::new(server.store.clone()));
        // The redriven message waits, so the redrive does not end.
        let failures = Mutex::new(Some(Failure::reject("no rate")));
        let handler = move |_: Context| {
            let failure = failures.lock().unwrap().take();
            async move { Err::<(), _>(failure.unwrap_or_else(|| Failure::retry_after(10 * LEASE))) }
        };
        let settings = settings(clock, &MemoryDeadLetters::default()).store_dead_letters();
        let mut running = start(Hooked(server.clone()), handler, settings, config(Lanes::Partition));
        drive(clock, running.source.push(delivery(1, "m")).wait()).await;
        let operator = operator.with_clock(clock.shared());
        let selection = operator.select(&Filter::default()).await.unwrap();
        operator.redrive(&selection, &RedriveOptions::default(), &Actor::new("ada", "fixed")).await.unwrap();
        let stop = async {
            running.shutdown.cancel();
            running.ended().await.unwrap();
        };
        most_queues = most_queues.max(server.assert_released_by(stop).await);
    }
    assert_eq!(most_queues, 2);
}
