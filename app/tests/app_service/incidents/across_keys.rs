//! Under `order_by_key`, different keys share claims and batches, and still keep their order and their isolation.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use einmal::worker::{Ack, Assignment, Incoming, Refetch};
use einmal::{MemoryConfig, MemoryStore};
use einmal_app::{
    Consumer, CustomSource, Delivery, DurableRetries, Failure, Json, Lanes, Policy, Position, Service, State,
    handler,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::rig::SECOND;
use super::world::{Disk, pick};
use crate::common::Running;
use crate::database::{Database, Direct, Tx};

type Settings = fn(Consumer<CustomSource>) -> Consumer<CustomSource>;

const DEFAULTS: Settings = |consumer| consumer;
const MILLI: Duration = Duration::from_millis(1);
const REJECTS: u32 = u32::MAX;
const SNOOZES: u32 = u32::MAX - 1;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Takes {
    One,
    Batch,
    /// One message in a transaction. The store is a [`Database`] instead of the [`Disk`].
    OneInTx,
}

struct Record {
    key: u32,
    run_time: Duration,
    /// How many more calls fail that include this message.
    failures: u32,
}

#[derive(Default)]
struct Log {
    records: Vec<Record>,
    /// The IDs of each successful call.
    calls: Vec<Vec<usize>>,
    running_keys: BTreeSet<u32>,
    overlaps: usize,
    snoozed: usize,
}

type SharedLog = Arc<Mutex<Log>>;

async fn one(id: Json<[usize; 1]>, log: State<SharedLog>) -> Result<(), Failure> {
    batch(vec![id], log).await
}

async fn one_in_tx(id: Json<[usize; 1]>, log: State<SharedLog>, _: &mut Tx) -> Result<(), Failure> {
    one(id, log).await
}

async fn batch(ids: Vec<Json<[usize; 1]>>, State(log): State<SharedLog>) -> Result<(), Failure> {
    let ids: Vec<_> = ids.into_iter().map(|Json([id])| id).collect();
    let run_time = {
        let log = &mut *log.lock().unwrap();
        let keys: BTreeSet<_> = ids.iter().map(|&id| log.records[id].key).collect();
        log.overlaps += keys.into_iter().filter(|&key| !log.running_keys.insert(key)).count();
        ids.iter().map(|&id| log.records[id].run_time).max().unwrap()
    };
    sleep(run_time).await;
    let log = &mut *log.lock().unwrap();
    ids.iter().for_each(|&id| _ = log.running_keys.remove(&log.records[id].key));
    match ids.iter().find(|&&id| log.records[id].failures > 0) {
        Some(&id) if log.records[id].failures == REJECTS => Err(Failure::reject("invalid")),
        Some(&id) if log.records[id].failures == SNOOZES => {
            log.snoozed += ids.len();
            Err(Failure::snooze(60 * SECOND))
        }
        Some(&id) => {
            log.records[id].failures -= 1;
            Err(Failure::retry("the call failed"))
        }
        None => {
            log.calls.push(ids);
            Ok(())
        }
    }
}

/// The ack of a broker that can read a message again.
struct LogAck {
    delivery: Delivery,
    refetch_time: Option<Duration>,
    _in_flight: Arc<()>,
}

impl Ack for LogAck {
    fn settle(self) {}

    fn can_offload(&self) -> bool {
        true
    }

    fn offload(&mut self) -> Option<Refetch> {
        let (refetch_time, delivery) = (self.refetch_time?, self.delivery.clone());
        Some(Box::pin(async move {
            if !refetch_time.is_zero() {
                sleep(refetch_time).await;
            }
            Some(delivery)
        }))
    }
}

struct Shop {
    /// Where the next messages are sent.
    partition: i32,
    /// How long it takes to fetch the next messages again. With `None`, they are never offloaded.
    refetch_time: Option<Duration>,
    disk: Disk,
    log: SharedLog,
    source: mpsc::Sender<Incoming<LogAck>>,
    assignment: Assignment,
    in_flight: Arc<()>,
    running: Running,
}

impl Shop {
    fn start(takes: Takes, settings: Settings) -> Self {
        Self::start_on(Disk::default(), SharedLog::default(), takes, settings)
    }

    fn start_on(disk: Disk, log: SharedLog, takes: Takes, settings: Settings) -> Self {
        Self::start_ordered(disk, log, takes, Consumer::order_by_key, settings)
    }

    fn start_ordered(disk: Disk, log: SharedLog, takes: Takes, order: Settings, settings: Settings) -> Self {
        let (source, receiver) = mpsc::channel(100_000);
        let consumer = settings(order(Consumer::from_source(receiver, "across-keys").id_at("/0")));
        let service = Service::builder(disk.clone()).clock(disk.clock.clone());
        let running = match takes {
            Takes::One => {
                Running::start(service.consume(consumer, handler(one).with_state(Arc::clone(&log))))
            }
            Takes::Batch => {
                Running::start(service.consume(consumer, handler(batch).with_state(Arc::clone(&log))))
            }
            Takes::OneInTx => {
                let outbox = MemoryStore::new(MemoryConfig::default(), disk.clock.clone());
                let store = Database::new(disk.clock.clone(), outbox).connect(Arc::new(Direct));
                let service = Service::builder(store).clock(disk.clock.clone());
                Running::start(service.consume(consumer, handler(one_in_tx).with_state(Arc::clone(&log))))
            }
        };
        Self {
            partition: 0,
            refetch_time: Some(Duration::ZERO),
            disk,
            log,
            source,
            assignment: Assignment::default(),
            in_flight: Arc::default(),
            running,
        }
    }

    /// Also runs the partition's first message, which takes another path because it loads the held keys.
    async fn warm(takes: Takes, settings: Settings) -> Self {
        let shop = Self::start(takes, settings);
        shop.send(u32::MAX, MILLI, 0);
        shop.await_done(1, 100 * SECOND).await;
        shop
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap()
    }

    fn send(&self, key: u32, run_time: Duration, failures: u32) {
        let id = self.log().records.len();
        self.log().records.push(Record { key, run_time, failures });
        self.deliver(id);
    }

    fn deliver(&self, id: usize) {
        self.deliver_payload(id, format!("[{id}]"));
    }

    fn deliver_payload(&self, id: usize, payload: String) {
        let (position, key) =
            (Position::in_log("orders", self.partition, id.try_into().unwrap()), self.log().records[id].key);
        let delivery = Delivery::new(position, Some(payload.into())).with_key(Some(key.to_string().into()));
        let ack = LogAck {
            delivery: delivery.clone(),
            refetch_time: self.refetch_time,
            _in_flight: Arc::clone(&self.in_flight),
        };
        assert!(
            self.source.try_send(Incoming { delivery, assignment: self.assignment.clone(), ack }).is_ok()
        );
    }

    fn done(&self) -> Vec<usize> {
        self.log().calls.concat()
    }

    async fn await_done(&self, count: usize, limit: Duration) {
        let deadline = Instant::now() + limit;
        while self.done().len() < count {
            assert!(Instant::now() < deadline, "{} of {count} are done after {limit:?}", self.done().len());
            sleep((limit / 100).min(SECOND)).await;
        }
    }

    /// Checks that each message is done once and in the order of its key, and returns the successful calls.
    async fn finish(self) -> Vec<Vec<usize>> {
        let count = self.log().records.len();
        self.await_done(count, 3600 * SECOND).await;
        self.running.stop().await.unwrap();
        let log = self.log.lock().unwrap();
        let by_key = |mut ids: Vec<usize>| {
            ids.sort_by_key(|&id| log.records[id].key);
            ids
        };
        assert_eq!((by_key(log.calls.concat()), log.overlaps), (by_key((0..count).collect()), 0));
        log.calls.clone()
    }
}

#[tokio::test(start_paused = true)]
async fn keys_keep_their_order_through_failures_in_shared_claims_and_batches() {
    let in_place: Settings = |consumer| consumer.durable_retries(None).concurrency(3);
    for takes in [Takes::One, Takes::Batch] {
        for (keys, settings) in [(10, DEFAULTS), (200, DEFAULTS), (10, in_place), (200, in_place)] {
            let shop = Shop::warm(takes, settings).await;
            for id in 1..500 {
                let run_time = if pick(("slow", id), 100) == 0 { 2 * SECOND } else { pick(id, 20) * MILLI };
                shop.send(
                    pick(("key", id), keys),
                    run_time,
                    if pick(("fails", id), 25) == 0 { 4 } else { 0 },
                );
                if id % 5 == 0 {
                    shop.deliver(id - id % 3);
                    sleep(pick(("pause", id), 12) * MILLI).await;
                }
            }
            shop.finish().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn different_keys_share_their_claims() {
    let shop = Shop::warm(Takes::One, DEFAULTS).await;
    let disk = shop.disk.clone();
    (0..1500).for_each(|id| shop.send(id % 600, MILLI, 0));
    shop.finish().await;
    assert!(disk.claim_calls.load(Relaxed) < 150, "{:?}", disk.claim_calls);
}

#[tokio::test(start_paused = true)]
async fn key_with_a_backlog_does_not_wait_for_each_outcome() {
    let shop = Shop::warm(Takes::One, DEFAULTS).await;
    let disk = shop.disk.clone();
    (0..500).for_each(|_| shop.send(7, MILLI, 0));
    shop.finish().await;
    assert!(disk.claim_calls.load(Relaxed) < 50, "{:?}", disk.claim_calls);
}

#[tokio::test(start_paused = true)]
async fn batches_fill_up_across_keys() {
    for keys in [1, 30, 1000, u32::MAX] {
        let shop = Shop::start(Takes::Batch, DEFAULTS);
        (0..2500).for_each(|id| shop.send(pick(id, keys), 20 * MILLI, 0));
        let sizes: Vec<_> = shop.finish().await.iter().map(Vec::len).collect();
        assert!(sizes.len() <= 28 && sizes.iter().all(|&size| size <= 100), "{keys} keys: {sizes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn batches_grow_while_the_handlers_are_busy() {
    let single: Settings = |consumer| consumer.concurrency(1);
    for (settings, run_time, max_calls) in [(DEFAULTS, 80 * MILLI, 28), (single, SECOND, 4)] {
        let shop = Shop::start(Takes::Batch, settings);
        for key in 0..100 {
            shop.send(key, run_time, 0);
            sleep(20 * MILLI).await;
        }
        let calls = shop.finish().await;
        assert!(calls.len() <= max_calls, "{calls:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn batch_has_one_key_under_key_lanes() {
    let key_lanes: Settings = |consumer| consumer.configure(|builder| builder.lanes(Lanes::Key));
    let shop = Shop::start_ordered(Disk::default(), SharedLog::default(), Takes::Batch, key_lanes, DEFAULTS);
    (0..90).for_each(|id| shop.send(id % 3, MILLI, 0));
    let calls = shop.finish().await;
    assert!(
        calls.len() == 3 && calls.iter().all(|ids| ids.iter().all(|id| id % 3 == ids[0] % 3)),
        "{calls:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn hanging_key_delays_its_batch_once_and_no_other_batch() {
    let shop = Shop::warm(Takes::Batch, DEFAULTS).await;
    shop.send(0, 10 * SECOND, 8);
    (1..50).for_each(|key| shop.send(key, MILLI, 0));
    sleep(SECOND).await;
    (50..60).for_each(|key| shop.send(key, MILLI, 0));
    shop.await_done(11, SECOND / 5).await;
    shop.await_done(60, 10 * SECOND).await;
    // The keys of the failed batch share batches again.
    sleep(SECOND).await;
    (1..50).for_each(|key| shop.send(key, MILLI, 0));
    shop.await_done(109, SECOND / 5).await;
    assert_eq!(shop.log().calls.last().unwrap().len(), 49);
    shop.finish().await;
}

#[tokio::test(start_paused = true)]
async fn retry_in_place_delays_no_other_key_of_its_batch() {
    let shop = Shop::warm(Takes::Batch, |consumer| consumer.durable_retries(None)).await;
    // Four calls isolate the message, and it then fails four times by itself.
    (0..16).for_each(|key| shop.send(key, MILLI, if key == 0 { 8 } else { 0 }));
    shop.await_done(16, SECOND / 10).await;
    assert!(!shop.done().contains(&1));
    shop.finish().await;
}

#[tokio::test(start_paused = true)]
async fn backlog_behind_a_hanging_message_holds_no_capacity() {
    for takes in [Takes::One, Takes::Batch] {
        let shop = Shop::warm(takes, DEFAULTS).await;
        shop.send(0, 20 * SECOND, 0);
        sleep(SECOND / 2).await;
        (0..1100).for_each(|_| shop.send(0, MILLI, 0));
        shop.send(1, MILLI, 0);
        shop.await_done(2, 2 * SECOND).await;
        shop.finish().await;
    }
}

#[tokio::test(start_paused = true)]
async fn keys_without_a_backlog_get_their_share_of_busy_handlers() {
    let shop = Shop::warm(Takes::One, |consumer| consumer.concurrency(2)).await;
    (0..800).for_each(|id| shop.send(id % 8, 100 * MILLI, 0));
    sleep(SECOND / 2).await;
    (10..30).for_each(|key| shop.send(key, MILLI, 0));
    // Each of the eight lanes has one turn of a second.
    sleep(6 * SECOND).await;
    assert_eq!(shop.done().iter().filter(|&&id| id > 800).count(), 20);
    shop.finish().await;
}

#[tokio::test(start_paused = true)]
async fn slow_keys_without_a_backlog_leave_the_reserve_free() {
    let shop = Shop::warm(Takes::One, DEFAULTS).await;
    (0..128).for_each(|id| shop.send(id % 64, 10 * SECOND, 0));
    sleep(11 * SECOND).await;
    shop.send(64, MILLI, 0);
    shop.await_done(66, SECOND).await;
    shop.finish().await;
}

#[tokio::test(start_paused = true)]
async fn dead_letter_holds_its_key_after_a_shared_claim_or_batch() {
    for takes in [Takes::One, Takes::Batch] {
        let holding: Settings =
            |consumer| consumer.durable_retries(DurableRetries::default().dead_letter_holds_key(true));
        let shop = Shop::warm(takes, holding).await;
        [(0, REJECTS), (1, 0), (0, 0)]
            .into_iter()
            .for_each(|(key, failures)| shop.send(key, MILLI, failures));
        sleep(5 * SECOND).await;
        assert_eq!((shop.done(), shop.disk.dead_letters().await), (vec![0, 2], 1), "{takes:?}");
        shop.running.stop().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn revocation_drops_the_messages_that_wait_for_a_slot_or_a_batch() {
    let lingering: Settings =
        |consumer| consumer.policy(Policy::builder().batch(100, 10 * SECOND).build().unwrap());
    let single: Settings = |consumer| consumer.concurrency(1);
    for (takes, settings, running) in [(Takes::One, single, 1), (Takes::Batch, lingering, 0)] {
        let shop = Shop::warm(takes, settings).await;
        (0..10).for_each(|key| shop.send(key, 10 * SECOND, 0));
        sleep(SECOND).await;
        shop.assignment.closing.cancel();
        sleep(SECOND / 2).await;
        assert_eq!(Arc::strong_count(&shop.in_flight) - 1, running, "{takes:?}");
        shop.running.stop().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn failures_of_many_keys_are_paced() {
    let shop = Shop::warm(Takes::One, DEFAULTS).await;
    (0..1000).for_each(|key| shop.send(key, MILLI, 1));
    sleep(SECOND / 10).await;
    let tried = shop.log().records.iter().filter(|record| record.failures == 0).count();
    assert!((250..500).contains(&tried), "{tried}");
    shop.running.stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn batch_that_snoozes_in_place_does_not_run_again_for_each_of_its_keys() {
    let shop = Shop::warm(Takes::Batch, |consumer| consumer.durable_retries(None)).await;
    (0..50).for_each(|key| shop.send(key, MILLI, SNOOZES));
    sleep(5 * SECOND).await;
    let snoozed = shop.log().snoozed;
    assert!((50..100).contains(&snoozed), "{snoozed}");
    shop.running.stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn partial_batch_gets_its_turn_while_all_slots_stay_busy() {
    let mut shop = Shop::warm(Takes::Batch, |consumer| consumer.concurrency(2)).await;
    shop.send(0, 60 * SECOND, 0);
    sleep(SECOND).await;
    shop.partition = 1;
    (0..900).for_each(|id| shop.send(1 + id / 450, SECOND / 2, 0));
    sleep(SECOND / 4).await;
    shop.partition = 0;
    shop.send(9, MILLI, 0);
    sleep(2 * SECOND).await;
    assert!(shop.done().contains(&902));
    shop.finish().await;
}

#[tokio::test(start_paused = true)]
async fn key_stays_held_after_a_restart() {
    for takes in [Takes::One, Takes::Batch] {
        let shop = Shop::start(takes, DEFAULTS);
        shop.send(0, MILLI, SNOOZES);
        sleep(SECOND).await;
        shop.running.stop().await.unwrap();
        let shop = Shop::start_on(shop.disk, shop.log, takes, DEFAULTS);
        shop.log().records[0].failures = 0;
        (0..3).for_each(|key| shop.send(key, MILLI, 0));
        shop.finish().await;
    }
}

#[tokio::test(start_paused = true)]
async fn slow_batch_that_succeeds_does_not_split_the_messages_behind_it() {
    let shop = Shop::warm(Takes::Batch, DEFAULTS).await;
    (0..10).for_each(|key| shop.send(key, 2 * SECOND, 0));
    // A known ID with other content ends the first batch.
    shop.deliver_payload(0, "[0] ".to_owned());
    (10..20).for_each(|key| shop.send(key, 2 * SECOND, 0));
    assert_eq!(shop.finish().await.iter().map(Vec::len).collect::<Vec<_>>(), [1, 10, 10]);
}

#[tokio::test(start_paused = true)]
async fn keys_of_a_slow_shared_transaction_continue_concurrently() {
    let sharing: Settings =
        |consumer| consumer.policy(Policy::builder().shared_tx(32).build().unwrap()).durable_retries(None);
    let shop = Shop::warm(Takes::OneInTx, sharing).await;
    (0..10).for_each(|key| shop.send(key, 600 * MILLI, 0));
    // Two handlers run in sequence. A second has passed by then, so the other eight start together.
    sleep(1500 * MILLI).await;
    assert_eq!(shop.done(), [0, 1, 2]);
    shop.await_done(11, SECOND / 2).await;
    shop.finish().await;
}

#[tokio::test(start_paused = true)]
async fn batch_is_not_claimed_again_for_each_of_its_keys_after_a_store_fault() {
    let shop = Shop::warm(Takes::Batch, DEFAULTS).await;
    shop.disk.fails_claims.store(true, Relaxed);
    (0..50).for_each(|key| shop.send(key, MILLI, 0));
    // The batch lingers for 10 ms, and the first backoff takes at least 25 ms.
    sleep(30 * MILLI).await;
    let failed_claims = shop.disk.failed_claims.load(Relaxed);
    assert!((50..100).contains(&failed_claims), "{failed_claims}");
    shop.disk.fails_claims.store(false, Relaxed);
    shop.finish().await;
}

#[tokio::test(start_paused = true)]
async fn duplicate_keeps_the_order_of_its_own_key_after_a_failed_write() {
    let shop = Shop::warm(Takes::Batch, DEFAULTS).await;
    shop.disk.refuses_next_outcomes.store(true, Relaxed);
    (0..2).for_each(|key| shop.send(key, MILLI, 0));
    // A duplicate of message 1 follows message 2, and has the key of message 2.
    shop.log().records.push(Record { key: 1, run_time: MILLI, failures: 0 });
    shop.deliver_payload(3, "[1]".to_owned());
    sleep(5 * SECOND).await;
    // After the failed write, the original waits for its backoff, so the duplicate runs instead.
    assert_eq!(shop.done(), [0, 1, 2, 2, 1]);
    shop.running.stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn refetch_of_an_offloaded_key_delays_no_other_key() {
    let mut shop = Shop::warm(Takes::Batch, DEFAULTS).await;
    // Nothing is offloaded behind a first batch for five seconds, because the handler may always be slow.
    (0..2).for_each(|key| shop.send(key, 6 * SECOND, 0));
    sleep(4 * SECOND + SECOND / 2).await;
    // Both keys become ready when the slow batch ends, and only the first key is offloaded by then.
    for (key, refetch_time) in [(0, Some(5 * SECOND)), (1, None)] {
        shop.refetch_time = refetch_time;
        shop.send(key, MILLI, 0);
    }
    sleep(2 * SECOND).await;
    assert_eq!(shop.done(), [0, 1, 2, 4]);
    shop.finish().await;
}
