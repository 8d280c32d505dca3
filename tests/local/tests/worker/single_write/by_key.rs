//! Under `order_by_key`, messages that would only wait for a connection share one lookup, on a distant database.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::worker::{Adapter, Chosen, RateLimit, Worker, WorkerBuilder, WorkerConfig};
use einmal::{
    Context, Failure, InboxMode, InvalidSetting, MemoryConfig, MemoryStore, Reply, Settings, StoreError,
    TxHandler,
};
use einmal_test_support::clock::SkippingClock;
use einmal_test_support::database::{Client, Database, Network, Tx};
use tokio::time::{Instant, sleep};

use crate::common::*;

const ROUND_TRIP: Duration = Duration::from_millis(2);
const HANDLER: Duration = Duration::from_millis(9);
/// The handlers get this many connections of a pool of ten.
const CONNECTIONS: usize = 7;
const MESSAGES: usize = 700;

/// The network and the handler. A message whose ID begins with `hangs` never ends, and the commit of `stuck` is slow.
#[derive(Clone, Debug, Default)]
struct App {
    clock: SkippingClock,
    calls: Arc<Mutex<Vec<(Instant, String)>>>,
    runs: Arc<AtomicUsize>,
}

impl App {
    /// Returns the times of the calls that begin with `prefix`.
    fn times_of(&self, prefix: &str) -> Vec<Instant> {
        let calls = self.calls.lock().unwrap();
        calls.iter().filter(|(_, call)| call.starts_with(prefix)).map(|(at, _)| *at).collect()
    }
}

#[async_trait]
impl Network for App {
    async fn request(&self, call: &str) -> Result<(), StoreError> {
        self.calls.lock().unwrap().push((Instant::now(), call.to_owned()));
        sleep(if call == "commit stuck" { 8 * SECOND } else { ROUND_TRIP }).await;
        Ok(())
    }

    async fn response(&self, _: &str) -> Result<(), StoreError> {
        Ok(())
    }

    fn rollback_time(&self) -> Duration {
        Duration::ZERO
    }
}

#[async_trait]
impl TxHandler<Client> for App {
    async fn handle(&self, context: Context, _: &mut Tx) -> Result<Reply, Failure> {
        if context.key().id().as_str().starts_with("hangs") {
            std::future::pending::<()>().await;
        }
        // The first runs differ in length, so that the connections become free one at a time.
        let run = self.runs.fetch_add(1, Relaxed);
        sleep(HANDLER + ROUND_TRIP * if run < CONNECTIONS { run as u32 } else { 0 }).await;
        Ok(Reply::default())
    }
}

impl Adapter for App {
    type Letters = ();
    type Worker = Worker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        SCOPE
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Worker, InvalidSetting> {
        worker(chosen.settings.clock(self.clock.shared()))
    }
}

struct Consumer {
    app: App,
    running: RunningWorker,
    offset: i64,
}

impl Consumer {
    fn start(configure: impl FnOnce(WorkerBuilder<App>) -> WorkerBuilder<App>) -> Self {
        Self::on_pool(|client| client.with_pool(10), configure)
    }

    fn on_pool(
        pool: fn(Client) -> Client,
        configure: impl FnOnce(WorkerBuilder<App>) -> WorkerBuilder<App>,
    ) -> Self {
        Self::without_order(pool, |builder| configure(builder.order_by_key()))
    }

    fn without_order(
        pool: fn(Client) -> Client,
        configure: impl FnOnce(WorkerBuilder<App>) -> WorkerBuilder<App>,
    ) -> Self {
        let app = App::default();
        let store = MemoryStore::new(MemoryConfig::default(), app.clock.shared());
        let client = Database::new(app.clock.shared(), store).connect(Arc::new(app.clone()));
        let builder = WorkerBuilder::new(app.clone(), WorkerConfig::default());
        let worker =
            configure(builder.inbox_mode(InboxMode::SingleWrite)).build_in_tx(pool(client), app.clone());
        Self { app, running: run(worker.unwrap()), offset: 0 }
    }

    /// Starts a consumer whose connections are all taken, while more messages of partition 0 wait for them.
    async fn with_full_pool() -> Self {
        let mut consumer = Self::start(|builder| builder);
        consumer.send(0, "done");
        sleep(SECOND).await;
        (0..3 * CONNECTIONS).for_each(|number| consumer.send(0, &format!("hangs{number}")));
        sleep(SECOND).await;
        consumer
    }

    /// Sends a message with a key of its own.
    fn send(&mut self, partition: i32, id: &str) {
        self.offset += 1;
        let key = Some(self.offset.to_string().into());
        drop(self.running.source.push(delivery_from(partition, self.offset, id).with_key(key)));
    }

    /// Lets the consumer load its held keys, because until then each key runs by itself.
    async fn warm_up(&mut self) {
        self.send(0, "first");
        with_timeout(self.running.source.wait_all()).await;
        self.app.calls.lock().unwrap().clear();
        self.app.runs.store(0, Relaxed);
    }

    async fn consume_backlog(&mut self, partitions: i32) {
        let ran_before = self.running.worker.summary().ran_ok;
        for (number, partition) in (0..MESSAGES).zip((0..partitions).cycle()) {
            self.send(partition, &format!("m{number}"));
        }
        with_timeout(self.running.source.wait_all()).await;
        assert_eq!(self.running.worker.summary().ran_ok - ran_before, MESSAGES as u64);
    }
}

#[tokio::test(start_paused = true)]
async fn busy_consumer_by_key_shares_its_lookups_and_leaves_no_connection_idle() {
    for (mode, [claim, begin]) in
        [(InboxMode::SingleWrite, ["look_up", "insert"]), (InboxMode::ClaimFirst, ["claim", "begin"])]
    {
        // With fewer handlers, fewer claimed messages wait.
        for (partitions, handlers, min_shared) in [(1, 64, 20), (6, 64, 20), (1, 24, 8)] {
            let mut consumer = Consumer::start(|builder| builder.inbox_mode(mode).concurrency(handlers));
            consumer.warm_up().await;
            consumer.consume_backlog(partitions).await;
            let (claims, begins) = (consumer.app.times_of(claim).len(), consumer.app.times_of(begin));
            println!("{mode:?}, {partitions} partitions, {handlers} handlers: {claims} calls");
            assert!(claims <= MESSAGES / min_shared, "{claims} calls for {MESSAGES} messages");
            for (earlier, later) in begins.iter().zip(&begins[CONNECTIONS..]).skip(CONNECTIONS) {
                assert_eq!(*later - *earlier, HANDLER + 2 * ROUND_TRIP, "a connection was idle");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn commit_begins_the_transaction_of_the_message_that_waits_for_its_connection() {
    let own_pool = |client: Client| client.with_own_pool(CONNECTIONS + 1);
    for (mut consumer, begins) in [
        (Consumer::on_pool(own_pool, |builder| builder), CONNECTIONS),
        // The hooks of a user's pool must run, and a start may have to wait for a rate limit.
        (Consumer::start(|builder| builder), MESSAGES),
        (Consumer::on_pool(own_pool, |builder| builder.rate_limit(RateLimit::per_second(5000))), MESSAGES),
    ] {
        consumer.consume_backlog(6).await;
        assert_eq!(consumer.app.times_of("insert").len(), begins);
    }
}

#[tokio::test(start_paused = true)]
async fn commit_begins_the_next_transaction_of_its_lane_only_without_a_rate_limit() {
    let pool = |client: Client| client.with_pool(10);
    let mut unlimited = Consumer::without_order(pool, WorkerBuilder::strict_partition_order);
    unlimited.consume_backlog(1).await;
    assert!(unlimited.app.times_of("insert").len() < MESSAGES / 2);

    let limit = RateLimit::per_second(5000);
    let mut limited =
        Consumer::without_order(pool, |builder| builder.strict_partition_order().rate_limit(limit));
    limited.consume_backlog(1).await;
    assert_eq!(limited.app.times_of("insert").len(), MESSAGES);
}

#[tokio::test(start_paused = true)]
async fn slow_commit_does_not_hold_the_message_that_would_get_its_connection() {
    let mut consumer = Consumer::on_pool(|client| client.with_own_pool(2), |builder| builder);
    ["stuck", "a", "b", "c", "d"].into_iter().for_each(|id| consumer.send(0, id));
    sleep(3 * SECOND).await;
    assert_eq!(consumer.running.worker.summary().ran_ok, 4);
    sleep(8 * SECOND).await;
    assert_eq!(consumer.running.worker.summary().ran_ok, 5);
}

#[tokio::test(start_paused = true)]
async fn shared_lookup_stays_within_the_burst_of_a_rate_limit() {
    let mut consumer = Consumer::start(|builder| builder.rate_limit(RateLimit::per_second(5000).burst(16)));
    consumer.consume_backlog(1).await;
    // A message beyond the burst would get a lookup of its own.
    let lookups = consumer.app.times_of("look_up").len();
    println!("{lookups} lookups");
    assert!(lookups <= MESSAGES / 5, "{lookups} lookups for {MESSAGES} messages");
}

#[tokio::test(start_paused = true)]
async fn lookup_is_immediate_unless_the_partition_has_a_backlog_for_connections() {
    for (mut consumer, partition) in
        [(Consumer::start(|builder| builder), 0), (Consumer::with_full_pool().await, 1)]
    {
        let sent_at = Instant::now();
        consumer.send(partition, "lone");
        sleep(SECOND).await;
        assert_eq!(consumer.app.times_of("look_up lone"), [sent_at]);
    }
}

#[tokio::test(start_paused = true)]
async fn duplicate_is_settled_while_its_partition_waits_for_connections() {
    let mut consumer = Consumer::with_full_pool().await;
    consumer.send(0, "done");
    sleep(SECOND / 8).await;
    assert_eq!(consumer.running.worker.summary().duplicate, 1);
}

#[tokio::test(start_paused = true)]
async fn messages_that_wait_for_their_lookup_are_dropped_with_their_partition() {
    let mut consumer = Consumer::with_full_pool().await;
    consumer.send(0, "late");
    sleep(5 * ROUND_TRIP).await;
    consumer.running.source.close();
    sleep(5 * ROUND_TRIP).await;
    assert_eq!(consumer.app.times_of("look_up late"), []);
    // Only the running handlers are left.
    assert_eq!(consumer.running.worker.summary().unsettled, 2 * CONNECTIONS as u64 + 1);
}
