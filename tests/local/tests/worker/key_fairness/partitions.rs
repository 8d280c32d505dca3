//! Many slow keys of one partition delay other work for about one handler's time.
//!
//! A message's ID begins with what its handler does: `slow`, `quick`, `hangs`, or `snoozes` for its first run.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::worker::{Adapter, Chosen, DurableRetries, Worker, WorkerBuilder, WorkerConfig};
use einmal::{Answers, BatchHandler, Context, Failure, Handler, InvalidSetting, Policy, Reply, Settings};
use einmal::{MemoryConfig, MemoryStore, TxHandler};
use einmal_test_support::clock::SkippingClock;
use einmal_test_support::database::{Client, Database, Direct, Tx};
use tokio::time::{Instant, sleep};

use crate::common::{RunningWorker, SCOPE, delivery_from, run};

const QUICK: Duration = Duration::from_millis(2);
const SLOW: Duration = Duration::from_secs(2);
const SNOOZE: Duration = Duration::from_secs(10);

#[derive(Clone, Default)]
struct App {
    clock: SkippingClock,
    /// When the handler was called for each ID.
    starts: Arc<Mutex<BTreeMap<String, Vec<Instant>>>>,
}

impl App {
    async fn call(&self, batch: &[Context]) -> Result<Reply, Failure> {
        let mut takes = QUICK;
        for id in batch.iter().map(|context| context.key().id().as_str()) {
            let mut starts = self.starts.lock().unwrap();
            let starts = starts.entry(id.to_owned()).or_default();
            starts.push(Instant::now());
            if id.starts_with("snoozes") && starts.len() == 1 {
                return Err(Failure::snooze(SNOOZE));
            }
            takes = takes.max(match id.split('-').next() {
                Some("quick") => QUICK,
                Some("hangs") => 100 * SLOW,
                _ => SLOW,
            });
        }
        sleep(takes).await;
        Ok(Reply::default())
    }
}

#[async_trait]
impl Handler for App {
    async fn handle(&self, context: Context) -> Result<Reply, Failure> {
        self.call(&[context]).await
    }
}

#[async_trait]
impl TxHandler<Client> for App {
    async fn handle(&self, context: Context, _: &mut Tx) -> Result<Reply, Failure> {
        self.call(&[context]).await
    }
}

#[async_trait]
impl BatchHandler for App {
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure> {
        self.call(&batch).await.map(|reply| batch.iter().map(|_| Ok(reply.clone())).collect())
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

#[derive(Clone, Copy)]
enum Takes {
    One,
    OneWithDurableRetries,
    BatchOfFour,
    /// Up to this many messages in each transaction, on a pool that leaves seven connections to the handlers.
    Tx(usize),
}

struct Fixture {
    app: App,
    running: RunningWorker,
    offset: i64,
}

impl Fixture {
    /// Also runs a first message of each partition, which takes another path because it loads the held keys.
    async fn start(takes: Takes, handlers: usize) -> Self {
        let app = App::default();
        let store = MemoryStore::new(MemoryConfig::default(), app.clock.shared());
        let builder =
            WorkerBuilder::new(app.clone(), WorkerConfig::default()).order_by_key().concurrency(handlers);
        let worker = match takes {
            Takes::One => builder.build(store, app.clone()),
            Takes::OneWithDurableRetries => {
                builder.durable_retries(DurableRetries::default()).build(store, app.clone())
            }
            Takes::BatchOfFour => builder
                .policy(Policy::builder().batch(4, Duration::ZERO).build().unwrap())
                .build_batch(store, app.clone()),
            Takes::Tx(shared) => {
                let client = Database::new(app.clock.shared(), store).connect(Arc::new(Direct));
                builder
                    .policy(Policy::builder().shared_tx(shared).build().unwrap())
                    .build_in_tx(client.with_pool(10), app.clone())
            }
        };
        let mut fixture = Self { app, running: run(worker.unwrap()), offset: 0 };
        (0..4).for_each(|partition| _ = fixture.send(partition, "first", "quick"));
        sleep(SLOW).await;
        fixture
    }

    /// Returns the message's ID. An empty key is no key.
    fn send(&mut self, partition: i32, key: &str, behaviour: &str) -> String {
        self.offset += 1;
        let id = format!("{behaviour}-{}", self.offset);
        let delivery = delivery_from(partition, self.offset, &id).with_key(Some(key.to_owned().into()));
        drop(self.running.source.push(delivery));
        id
    }

    /// Sends `per_key` messages for each of 200 keys.
    fn flood(&mut self, partition: i32, per_key: usize, behaviour: &str) {
        for index in 0..200 * per_key {
            self.send(partition, &format!("{partition}-{}", index / per_key), behaviour);
        }
    }

    /// Returns when the handler has been called for `id` for the `nth` time, counting from 0.
    async fn started(&self, id: &str, nth: usize) -> Instant {
        for _ in 0..2000 {
            if let Some(&at) = self.app.starts.lock().unwrap().get(id).and_then(|starts| starts.get(nth)) {
                return at;
            }
            sleep(SLOW / 4).await;
        }
        panic!("{id} never ran");
    }

    /// Floods partition 0, and returns how long the last of fifty messages waits in partition 1.
    async fn wait_of_fifty_quick_messages(&mut self, per_key: usize) -> Duration {
        self.flood(0, per_key, "slow");
        sleep(SLOW / 4).await;
        let (sent_at, mut waited) = (Instant::now(), Duration::ZERO);
        let ids: Vec<_> = (0..50).map(|key| self.send(1, &key.to_string(), "quick")).collect();
        for id in ids {
            waited = waited.max(self.started(&id, 0).await - sent_at);
        }
        println!("the last waited {waited:?}");
        waited
    }

    /// Sends a message to partition 1 while the handlers are busy. It may wait for a slot, and then for a connection.
    async fn assert_other_partition_runs(&mut self, key: &str) {
        sleep(SLOW / 4).await;
        let (sent_at, id) = (Instant::now(), self.send(1, key, "quick"));
        let waited = self.started(&id, 0).await - sent_at;
        println!("waited {waited:?}");
        assert!(waited <= 2 * SLOW, "the other partition waited {waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_keys_of_one_partition_delay_another_for_about_one_handler() {
    let mut fixture = Fixture::start(Takes::One, 8).await;
    fixture.flood(0, 1, "slow");
    for key in ["other", ""] {
        fixture.assert_other_partition_runs(key).await;
    }
}

#[tokio::test(start_paused = true)]
async fn keys_with_a_backlog_take_turns_with_another_partition() {
    let mut fixture = Fixture::start(Takes::One, 8).await;
    fixture.flood(0, 4, "slow");
    fixture.assert_other_partition_runs("other").await;
}

#[tokio::test(start_paused = true)]
async fn keys_that_are_known_as_slow_take_turns_with_another_partition() {
    // Only the second has a reserve, so that slow keys first wait for a permit.
    for handlers in [8, 32] {
        let mut fixture = Fixture::start(Takes::One, handlers).await;
        fixture.flood(0, 1, "slow");
        fixture.send(1, "known", "slow");
        sleep(30 * SLOW).await;
        fixture.flood(0, 1, "slow");
        for key in ["known", "new"] {
            fixture.assert_other_partition_runs(key).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn full_batches_take_turns_with_another_partition() {
    let mut fixture = Fixture::start(Takes::BatchOfFour, 4).await;
    fixture.flood(0, 1, "slow");
    fixture.assert_other_partition_runs("other").await;
}

#[tokio::test(start_paused = true)]
async fn shared_transactions_take_turns_with_another_partition() {
    for handlers in [4, 64] {
        let mut fixture = Fixture::start(Takes::Tx(4), handlers).await;
        fixture.flood(0, 1, "slow");
        for key in ["before the split", "after the split"] {
            fixture.assert_other_partition_runs(key).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn partitions_take_turns_for_the_connections_of_an_inbox() {
    for handlers in [64, 256] {
        let mut fixture = Fixture::start(Takes::Tx(1), handlers).await;
        fixture.flood(0, 1, "slow");
        fixture.assert_other_partition_runs("other").await;
    }
}

#[tokio::test(start_paused = true)]
async fn quick_messages_are_not_slowed_to_the_pace_of_another_partition() {
    for per_key in [1, 4] {
        let waited = Fixture::start(Takes::One, 8).await.wait_of_fifty_quick_messages(per_key).await;
        assert!(waited <= 2 * SLOW, "they waited {waited:?} behind {per_key} messages for each key");
    }
}

/// A partition keeps a connection only if its next message is already claimed, for which it needs spare slots.
#[tokio::test(start_paused = true)]
async fn quick_messages_gain_their_share_of_the_connections_within_a_few_handlers() {
    let waited = Fixture::start(Takes::Tx(1), 64).await.wait_of_fifty_quick_messages(1).await;
    assert!(waited <= 4 * SLOW, "they waited {waited:?}");
}

#[tokio::test(start_paused = true)]
async fn hanging_keys_do_not_stop_their_partition_while_others_are_busy() {
    for (takes, handlers) in [(Takes::One, 4), (Takes::Tx(1), 64)] {
        let mut fixture = Fixture::start(takes, handlers).await;
        (0..3).for_each(|key| _ = fixture.send(1, &key.to_string(), "hangs"));
        sleep(SLOW).await;
        (2..7).for_each(|partition| fixture.flood(partition, 1, "quick"));
        let id = fixture.send(1, "other", "quick");
        let started_at = fixture.started(&id, 0).await;
        let earlier = fixture.app.starts.lock().unwrap().values().filter(|at| at[0] < started_at).count();
        assert!(earlier < 500, "{earlier} messages ran first with {handlers} handlers");
    }
}

#[tokio::test(start_paused = true)]
async fn stored_retry_takes_turns_with_the_slow_keys_of_its_partition() {
    let mut fixture = Fixture::start(Takes::OneWithDurableRetries, 8).await;
    let id = fixture.send(0, "retried", "snoozes");
    let due_at = fixture.started(&id, 0).await + SNOOZE;
    fixture.flood(0, 1, "slow");
    let waited = fixture.started(&id, 1).await - due_at;
    assert!(waited <= 2 * SLOW, "the retry waited {waited:?}");
}

#[tokio::test(start_paused = true)]
async fn stored_messages_get_half_of_the_turns_against_several_partitions() {
    let mut fixture = Fixture::start(Takes::OneWithDurableRetries, 8).await;
    for key in 0..40 {
        fixture.send(0, &key.to_string(), "snoozes");
        (0..5).for_each(|_| _ = fixture.send(0, &key.to_string(), "slow"));
    }
    let last_stored = fixture.offset;
    // By then, the first messages have had their retries, and their followers are what the store has left.
    sleep(SNOOZE + 5 * SLOW).await;
    [0, 2, 3].into_iter().for_each(|partition| fixture.flood(partition, 1, "slow"));
    fixture.assert_other_partition_runs("other").await;
    let since = Instant::now();
    sleep(10 * SLOW).await;
    let starts = fixture.app.starts.lock().unwrap();
    let (stored, new): (Vec<i64>, Vec<i64>) = starts
        .iter()
        .filter(|(_, starts)| starts.last().is_some_and(|&at| at >= since))
        .map(|(id, _)| id.rsplit('-').next().unwrap().parse::<i64>().unwrap())
        .partition(|&offset| offset <= last_stored);
    let (stored, new) = (stored.len(), new.len());
    println!("{stored} stored and {new} new");
    assert!(stored <= 2 * new && new <= 2 * stored, "{stored} stored and {new} new messages ran");
}
