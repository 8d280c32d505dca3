//! The work of a run: the messages in the broker, and what an application sends in its own transactions.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};

use einmal::jobs::{Job, Jobs};
use einmal::outbox::{Message, Outbox, Producer};
use einmal::{Scope, Settings};
use tokio::time::sleep;

use super::Run;
use super::broker::PARTITIONS;
use super::store::{Store, Tx};

pub(super) const DESTINATION: &str = "out";
const KEYS: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A message in the broker. Its handler writes a row, and sends an outbox message.
    Message { partition: usize, offset: i64 },
    /// A row of the application, with an outbox message.
    Order,
    /// A row of the application, with a job.
    Job,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flaw {
    IsSlow,
    /// Its handler asks for a retry.
    Fails,
    /// Its handler rejects it, and the operator redrives it later.
    IsRejected,
    /// Its handler always rejects it, and the operator archives it.
    IsInvalid,
    /// The destination rejects its outbox message, and the operator redrives that later.
    IsUndeliverable,
    /// It is a job that has expired, and so gets its outcome without a run.
    IsExpired,
}

/// One piece of work. Its ID is its index, and its payload.
#[derive(Clone, Copy, Debug)]
pub(super) struct Item {
    pub(super) id: usize,
    pub(super) kind: Kind,
    key: usize,
    pub(super) flaw: Option<Flaw>,
    /// When the flaw ends.
    fixed_at: Duration,
}

impl Item {
    pub(super) fn ordering_key(&self) -> String {
        match self.kind {
            Kind::Message { partition, .. } => format!("{partition}-{}", self.key),
            kind => format!("{kind:?}-{}", self.key),
        }
    }

    pub(super) fn flaw_at(&self, now: Duration) -> Option<Flaw> {
        self.flaw.filter(|flaw| now < self.fixed_at || *flaw == Flaw::IsInvalid)
    }

    pub(super) fn outbox_message(&self) -> Message {
        Message::to(DESTINATION).in_order_of(self.ordering_key()).payload(self.id.to_string())
    }
}

fn new_item(run: &Run, kind: Kind) -> Item {
    let flaw = match run.pick(0..100) {
        0..8 => Some(Flaw::IsSlow),
        _ if run.is_flawless() || run.is_jumping() => None,
        8..13 => Some(Flaw::Fails),
        13..17 => Some(Flaw::IsRejected),
        17..20 => Some(Flaw::IsInvalid),
        20..23 => Some(Flaw::IsUndeliverable),
        23..45 if run.setup.is_congested => Some(Flaw::IsRejected),
        45..60 if run.setup.is_congested => Some(Flaw::IsUndeliverable),
        _ => None,
    };
    let (key, fixed_at) = (run.pick(0..KEYS), run.now() + run.millis(0..40_000));
    let mut items = run.items.lock().unwrap();
    let item = Item { id: items.len(), kind, key, flaw, fixed_at };
    items.push(item);
    item
}

pub(super) fn append_message(run: &Run, partition: usize) {
    let offset = run.broker().partitions[partition].end();
    let item = new_item(run, Kind::Message { partition, offset });
    run.log(format_args!("{item:?}"));
    run.broker().partitions[partition].log.push(item.id);
}

/// Appends messages. The last partition is a quiet one.
pub(super) async fn produce(run: &Run) -> Infallible {
    loop {
        sleep(run.millis(0..4000)).await;
        if !run.is_idle.load(Ordering::Relaxed) {
            for _ in 0..run.pick(1..4) {
                append_message(
                    run,
                    if run.chance(80) { run.pick(0..PARTITIONS - 1) } else { PARTITIONS - 1 },
                );
            }
        }
    }
}

pub(super) fn jobs(store: &Store) -> Jobs {
    Jobs::builder(store.clone(), "reports").clock(store.clock.clone()).build().unwrap()
}

/// A program whose transactions don't go through the store's pool. After a failover they can draw numbers from the
/// queue's sequence before any store has advanced that.
pub(super) struct Application {
    run: Arc<Run>,
    store: Store,
    producer: Producer,
    jobs: Jobs,
}

impl Application {
    pub(super) fn new(run: &Arc<Run>) -> Self {
        let store = Store::connect(run);
        let settings = Settings::new(Scope::new("application").unwrap())
            .outbox(Outbox::new([DESTINATION]))
            .clock(store.clock.clone());
        let producer = Producer::with_settings(store.clone(), settings).unwrap();
        Self { run: Arc::clone(run), jobs: jobs(&store), store, producer }
    }

    /// Returns a transaction with up to `count` orders and jobs.
    pub(super) async fn prepare(&self, count: usize) -> Tx {
        let mut tx = Tx::new(&self.run.cluster().latest());
        for _ in 0..count {
            let item = new_item(&self.run, if self.run.chance(50) { Kind::Order } else { Kind::Job });
            self.add(&mut tx, item).await;
        }
        tx
    }

    async fn add(&self, tx: &mut Tx, item: Item) {
        if item.kind == Kind::Job {
            let mut job =
                Job::new(format!("j{}", item.id), item.id.to_string()).ordering_key(item.ordering_key());
            if item.flaw == Some(Flaw::IsExpired) {
                job = job.expires_at(UNIX_EPOCH + Duration::from_secs(1));
            }
            tx.queue_changes.push(vec![self.jobs.entry(job).unwrap()].into());
        } else if self.producer.send_in(&self.store, tx, item.outbox_message()).await.is_err() {
            return;
        }
        tx.rows.push(item.id);
    }

    /// Commits an order or job whose `flaw` never ends, and returns its ID. Those of one kind have the same key.
    pub(super) async fn commit_one(&self, kind: Kind, flaw: Option<Flaw>) -> usize {
        let id = self.run.items().len();
        let item = Item { id, kind, key: 0, flaw, fixed_at: Duration::MAX };
        self.run.items.lock().unwrap().push(item);
        let mut tx = Tx::new(&self.run.cluster().latest());
        self.add(&mut tx, item).await;
        self.commit(tx);
        id
    }

    /// Runs the transaction on the primary, if there is one.
    pub(super) fn commit(&self, tx: Tx) {
        if let Some(server) = self.run.cluster().primary() {
            self.run.log(format_args!("the application commits {:?}", tx.rows));
            server.publish(&tx.rows, &tx.queue_changes);
        }
    }

    pub(super) async fn send_continually(&self) -> Infallible {
        loop {
            sleep(self.run.millis(0..8000)).await;
            if !self.run.is_idle.load(Ordering::Relaxed) && !self.run.is_jumping() {
                self.commit(self.prepare(self.run.pick(1..5)).await);
            }
        }
    }
}
