//! How the choice of order decides who waits for a slow or failing message.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::worker::{Limits, WorkerConfig};
use einmal_app::{
    Consumer, CustomSource, Delivery, DurableRetries, Json, Lanes, Position, Service, State, handler,
};
use tokio::time::sleep;

use super::rig::SECOND;
use super::world::{Disk, Topic, pick};
use crate::common::{Running, TIMEOUT, get, listener};

type Order = fn(Consumer<CustomSource>) -> Consumer<CustomSource>;

const DEFAULT: Order = |consumer| consumer;
const BY_KEY: Order = Consumer::order_by_key;
const KEY_LANES: Order = |consumer| consumer.configure(|builder| builder.lanes(Lanes::Key));

/// What a message's handler does until the incident ends.
#[derive(Clone, Copy, PartialEq)]
enum Call {
    Succeeds,
    Fails,
    TimesOut,
}

struct Record {
    key: Option<String>,
    call: Call,
    sent_at: Duration,
    done_at: Option<Duration>,
}

#[derive(Default)]
struct Ledger {
    records: Vec<Record>,
    done: Vec<usize>,
    is_fixed: bool,
}

#[derive(Clone)]
struct Bank {
    disk: Disk,
    topic: Arc<Topic>,
    ledger: Arc<Mutex<Ledger>>,
}

async fn book(Json([id]): Json<[usize; 1]>, State(bank): State<Bank>) -> anyhow::Result<()> {
    let call = {
        let ledger = bank.ledger.lock().unwrap();
        if ledger.is_fixed { Call::Succeeds } else { ledger.records[id].call }
    };
    sleep(if call == Call::TimesOut { 10 * SECOND } else { pick(id, 20) * SECOND / 1000 }).await;
    anyhow::ensure!(call == Call::Succeeds, "the call failed");
    let mut ledger = bank.ledger.lock().unwrap();
    ledger.records[id].done_at = Some(bank.disk.clock.monotonic());
    ledger.done.push(id);
    Ok(())
}

impl Bank {
    fn new() -> Self {
        Self { disk: Disk::default(), topic: Arc::default(), ledger: Arc::default() }
    }

    fn parts(&self) -> (Service<Disk>, Consumer<CustomSource>, SocketAddr) {
        let (ops, address) = listener();
        let service = Service::builder(self.disk.clone()).clock(self.disk.clock.clone()).serve_ops(ops);
        (service, Consumer::from_source(self.topic.subscribe(usize::MAX), "ordering").id_at("/0"), address)
    }

    fn start(&self, order: Order) -> (Running, SocketAddr) {
        let (service, consumer, address) = self.parts();
        (Running::start(service.consume(order(consumer), handler(book).with_state(self.clone()))), address)
    }

    fn send(&self, partition: u32, key: Option<&str>, call: Call) {
        let records = &mut self.ledger.lock().unwrap().records;
        let (id, key) = (records.len(), key.map(str::to_owned));
        let position = Position::in_log("payments", partition.cast_signed(), id.try_into().unwrap());
        let delivery = Delivery::new(position, Some(format!("[{id}]").into()));
        self.topic.publish(delivery.with_key(key.clone().map(Into::into)));
        records.push(Record { key, call, sent_at: self.disk.clock.monotonic(), done_at: None });
    }

    /// Sends 30 messages a second for 1,000 accounts, 5 % of which time out.
    async fn send_payments(&self, seconds: u32) {
        for _ in 0..30 * seconds {
            let account = pick(self.disk.clock.monotonic(), 1000);
            let call = if account < 50 { Call::TimesOut } else { Call::Succeeds };
            self.send(account % 3, Some(&account.to_string()), call);
            sleep(SECOND / 30).await;
        }
    }

    fn done(&self) -> Vec<usize> {
        self.ledger.lock().unwrap().done.clone()
    }

    fn longest_wait_of_others(&self) -> Duration {
        let (ledger, now) = (self.ledger.lock().unwrap(), self.disk.clock.monotonic());
        let others = ledger.records.iter().filter(|record| record.call == Call::Succeeds);
        others.map(|record| record.done_at.unwrap_or(now) - record.sent_at).max().unwrap()
    }

    /// Ends the incident, and checks that each message is done once, in the order of its key.
    async fn recover(&self, running: Running) {
        self.ledger.lock().unwrap().is_fixed = true;
        sleep(600 * SECOND).await;
        running.stop().await.unwrap();
        let ledger = self.ledger.lock().unwrap();
        let by_key = |mut ids: Vec<usize>| {
            ids.sort_by_key(|&id| ledger.records[id].key.as_ref().filter(|key| !key.is_empty()).ok_or(id));
            ids
        };
        assert_eq!(by_key(ledger.done.clone()), by_key((0..ledger.records.len()).collect()));
    }
}

async fn reports_blocked_partitions(ops: SocketAddr) -> bool {
    // The paused clock does not advance while a blocking task runs.
    let (_hold_clock, released) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || released.recv_timeout(TIMEOUT));
    let (status, health) = get(ops, "/ready").await;
    assert_eq!(status, 200, "{health}");
    health.contains("blocked their partitions") && health.contains("`order_by_key()`")
}

#[tokio::test(start_paused = true)]
async fn accounts_that_time_out_delay_others_only_in_partition_lanes() {
    for (order, seconds, is_delayed) in [(DEFAULT, 20, true), (BY_KEY, 240, false)] {
        let bank = Bank::new();
        let (running, _) = bank.start(order);
        bank.send_payments(seconds).await;
        let wait = bank.longest_wait_of_others();
        println!("other accounts waited for up to {wait:.1?}");
        assert_eq!(wait > 5 * SECOND, is_delayed, "{wait:?}");
        bank.recover(running).await;
    }
}

#[tokio::test(start_paused = true)]
async fn blocked_partitions_are_reported_until_the_consumer_orders_by_key() {
    let bank = Bank::new();
    let (running, ops) = bank.start(DEFAULT);
    bank.send_payments(30).await;
    assert!(reports_blocked_partitions(ops).await);
    running.stop().await.unwrap();

    let (running, ops) = bank.start(BY_KEY);
    bank.send_payments(30).await;
    assert!(!reports_blocked_partitions(ops).await);
    let is_waiting = |record: &Record| record.call == Call::Succeeds && record.done_at.is_none();
    assert!(!bank.ledger.lock().unwrap().records.iter().any(is_waiting));
    bank.recover(running).await;
}

#[tokio::test(start_paused = true)]
async fn blocked_partitions_are_reported_only_while_ordering_by_key_would_help() {
    let distinct = ["a", "b", "c", "d", "e", "f"].map(Some);
    let table: [(&str, Order, _, _, _); 7] = [
        ("blocked", DEFAULT, distinct, 6, true),
        ("healthy", DEFAULT, distinct, 0, false),
        ("one timeout", DEFAULT, distinct, 1, false),
        ("no keys", DEFAULT, [None, Some(""), None, Some(""), None, Some("")], 6, false),
        ("one key", |consumer| consumer.durable_retries(None), [Some("a"); 6], 6, false),
        ("one handler", |consumer| consumer.concurrency(1), distinct, 6, false),
        ("strict", Consumer::strict_partition_order, distinct, 6, false),
    ];
    for (name, order, keys, timeouts, is_reported) in table {
        let bank = Bank::new();
        let (running, ops) = bank.start(order);
        for (index, key) in keys.into_iter().enumerate() {
            bank.send(0, key, if index < timeouts { Call::TimesOut } else { Call::Succeeds });
        }
        sleep(25 * SECOND).await;
        assert_eq!(reports_blocked_partitions(ops).await, is_reported, "{name}");
        bank.ledger.lock().unwrap().is_fixed = true;
        sleep(45 * SECOND).await;
        assert!(!reports_blocked_partitions(ops).await, "{name}");
        running.stop().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn slow_batches_are_not_reported_as_blocked_partitions() {
    async fn load(_: Vec<Json<[usize; 1]>>) -> anyhow::Result<()> {
        sleep(10 * SECOND).await;
        Ok(())
    }
    let bank = Bank::new();
    let (service, consumer, ops) = bank.parts();
    let running = Running::start(service.consume(consumer, handler(load)));
    bank.send_payments(40).await;
    assert!(!reports_blocked_partitions(ops).await);
    running.stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn records_without_a_key_keep_their_partitions_order_and_pass_a_failure() {
    let holding: Order = |consumer| {
        consumer.order_by_key().durable_retries(DurableRetries::default().dead_letter_holds_key(true))
    };
    for order in [BY_KEY, holding] {
        let bank = Bank::new();
        let (running, _) = bank.start(order);
        bank.send(0, Some(""), Call::Fails);
        bank.send(1, None, Call::Fails);
        (2..90).for_each(|id| bank.send(id % 3, (id % 2 == 0).then_some(""), Call::Succeeds));
        sleep(2 * SECOND).await;
        let by_partition = |mut ids: Vec<usize>| {
            ids.sort_by_key(|id| id % 3);
            ids
        };
        assert_eq!(by_partition(bank.done()), by_partition((2..90).collect()));
        bank.recover(running).await;
    }
}

#[tokio::test(start_paused = true)]
async fn stored_empty_key_keeps_its_order_but_holds_no_new_records() {
    for earlier in [DEFAULT, KEY_LANES] {
        let bank = Bank::new();
        let send_to_each_partition = async || {
            for partition in 0..3 {
                sleep(SECOND).await;
                bank.send(partition, Some(""), Call::Succeeds);
            }
            sleep(30 * SECOND).await;
        };
        let (running, _) = bank.start(earlier);
        bank.send(0, Some(""), Call::Fails);
        send_to_each_partition().await;
        assert_eq!(bank.done(), [0; 0]);
        running.stop().await.unwrap();

        let (running, _) = bank.start(BY_KEY);
        // The redelivery of a stored message must not overtake the others either.
        let redelivery = Delivery::new(Position::in_log("payments", 2, 3), Some("[3]".into()));
        bank.topic.publish(redelivery.with_key(Some("".into())));
        send_to_each_partition().await;
        assert_eq!(bank.done(), [4, 5, 6]);
        bank.recover(running).await;
        assert_eq!(bank.done(), [4, 5, 6, 0, 1, 2, 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn last_choice_of_order_applies() {
    let with_limits: Order = |consumer| {
        let limits = Limits { handlers: 8, ..Limits::default() };
        let config = WorkerConfig { limits, ..WorkerConfig::default() };
        consumer.order_by_key().configure(move |builder| builder.worker(config))
    };
    let table: [(Order, &[usize]); 3] = [
        (with_limits, &[1, 4]),
        (|consumer| consumer.configure(|builder| builder.lanes(Lanes::Key)), &[3, 4]),
        (|consumer| consumer.strict_partition_order(), &[]),
    ];
    for (order, expected) in table {
        let bank = Bank::new();
        let (running, _) = bank.start(order);
        bank.send(0, Some(""), Call::Fails);
        bank.send(0, Some(""), Call::Succeeds);
        bank.send(0, None, Call::TimesOut);
        bank.send(0, None, Call::Succeeds);
        bank.send(0, Some("a"), Call::Succeeds);
        sleep(SECOND / 2).await;
        let mut done = bank.done();
        done.sort_unstable();
        assert_eq!(done, expected);
        running.stop().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn slow_attempts_that_succeed_are_not_reported_as_blocked_partitions() {
    let bank = Bank::new();
    let (service, consumer, ops) = bank.parts();
    let running = Running::start(service.consume(consumer, handler(|| sleep(10 * SECOND))));
    bank.send_payments(40).await;
    assert!(!reports_blocked_partitions(ops).await);
    running.stop().await.unwrap();
}
