//! A real relay and memory store on the simulated clock, with a destination that records every delivery.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::outbox::{Message, Outbox, Sender};
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Relay, Undelivered};
use einmal::store::queue::{Entry, EntryId, ListKind, Listed, QueueName};
use einmal::{
    Backoff, Clock, DedupKey, DedupStore, Idempotent, MemoryConfig, MemoryStore, MessageId, Scope, Settings,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::world::{SECOND, World};

pub(super) const MS: Duration = Duration::from_millis(1);

/// Maps a group and the number of its deliveries in flight to the duration and result of another delivery.
type Script = dyn Fn(usize, usize) -> (Duration, Result<(), Undelivered>) + Send;

/// The messages of one ordering key or address.
#[derive(Clone, Debug, Default)]
pub(super) struct Group {
    pub(super) sent: usize,
    pub(super) tried: usize,
    pub(super) in_flight: usize,
    /// The positions, within the group, of the confirmed messages.
    pub(super) confirmed: Vec<usize>,
}

pub(super) struct Rig {
    store: MemoryStore,
    clock: Arc<dyn Clock>,
    at_once: usize,
    per_address: Option<usize>,
    script: Mutex<Box<Script>>,
    groups: Mutex<BTreeMap<usize, Group>>,
}

pub(super) fn keyed(group: usize, bytes: usize) -> Message {
    Message::to("out").in_order_of(group.to_string()).payload(vec![0; bytes])
}

pub(super) fn addressed(group: usize, bytes: usize) -> Message {
    Message::to("out").address(group.to_string()).payload(vec![0; bytes])
}

impl Rig {
    pub(super) fn new(at_once: usize, per_address: Option<usize>) -> Arc<Self> {
        let clock: Arc<dyn Clock> = World::new(0).process_clock();
        let store = MemoryStore::new(MemoryConfig::default(), Arc::clone(&clock));
        let script: Box<Script> = Box::new(|_, _| (MS, Ok(())));
        Arc::new(Self {
            store,
            clock,
            at_once,
            per_address,
            script: Mutex::new(script),
            groups: Mutex::default(),
        })
    }

    pub(super) fn script(
        &self,
        script: impl Fn(usize, usize) -> (Duration, Result<(), Undelivered>) + Send + 'static,
    ) {
        *self.script.lock().unwrap() = Box::new(script);
    }

    pub(super) fn start(self: &Arc<Self>) -> (Arc<Relay>, CancellationToken) {
        let builder = Relay::builder(self.store.clone()).clock(Arc::clone(&self.clock));
        let started = (
            Arc::new(builder.destination("out", Arc::clone(self)).build().unwrap()),
            CancellationToken::new(),
        );
        let (relay, stop) = started.clone();
        tokio::spawn(async move { relay.run(stop).await.unwrap() });
        started
    }

    /// Stores `count` copies of `message`. Their IDs hold the group and their position in it.
    pub(super) async fn send(&self, group: usize, count: usize, message: Message) {
        let scope = Scope::new("relay").unwrap();
        let settings = Settings::new(scope.clone()).outbox(Outbox::new(["out"]));
        let encoder = Idempotent::without_handler(MemoryStore::default(), settings).unwrap();
        let sender = encoder.sender_of(DedupKey::new(scope, MessageId::new("1").unwrap())).await.unwrap();
        sender.send(message).unwrap();
        let (entry, first) = (sender.close().remove(0), self.group(group).sent);
        let is_ordered = Outgoing::decode(entry.id, &entry.body).unwrap().key().is_some();
        self.update(group, |group| group.sent += count);
        for position in first..first + count {
            let id = ((group as u64) << 32) | position as u64;
            let order = if is_ordered { entry.order } else { id };
            let copy =
                Entry { id: EntryId::from_bytes(u128::from(id).to_be_bytes()), order, ..entry.clone() };
            self.store.queue().unwrap().push(vec![copy]).await.unwrap();
        }
    }

    /// Wakes the relay with a real local send. It would find what [`send`](Self::send) stored only at its next poll.
    pub(super) async fn wake(&self) {
        let scope = Scope::new("relay").unwrap();
        let settings =
            Settings::new(scope.clone()).clock(Arc::clone(&self.clock)).outbox(Outbox::new(["out"]));
        let key = DedupKey::new(scope, MessageId::new(self.sum(|group| group.sent).to_string()).unwrap());
        let send = async |sender: Sender| sender.send(Message::to("out").tombstone()).map(drop);
        let idempotent = Idempotent::without_handler(self.store.clone(), settings).unwrap();
        let _ = idempotent.run_sending(&key, None, send).await.unwrap();
    }

    fn update<T>(&self, group: usize, change: impl FnOnce(&mut Group) -> T) -> T {
        change(self.groups.lock().unwrap().entry(group).or_default())
    }

    pub(super) fn group(&self, group: usize) -> Group {
        self.update(group, |group| group.clone())
    }

    pub(super) fn sum(&self, count: impl Fn(&Group) -> usize) -> usize {
        self.groups.lock().unwrap().values().map(count).sum()
    }

    pub(super) async fn waiting(&self) -> Vec<Listed> {
        let queue = QueueName::new("out").unwrap();
        self.store.queue().unwrap().list(&queue, ListKind::Waiting, None, 100_000).await.unwrap().entries
    }

    /// Returns whether all messages are confirmed within `limit`.
    pub(super) async fn drains_within(&self, limit: Duration) -> bool {
        let drained = async {
            while self.sum(|group| group.sent - group.confirmed.len()) > 0 {
                sleep(100 * MS).await;
            }
        };
        tokio::time::timeout(limit, drained).await.is_ok()
    }
}

#[async_trait]
impl Destination for Rig {
    /// Apart from the concurrency, this is the policy of webhooks.
    fn policy(&self) -> DeliveryPolicy {
        let backoff = Backoff { initial: 5 * SECOND, factor: 3.0, max: 6 * 3600 * SECOND };
        let (at_once, time_limit) = (self.at_once, 15 * SECOND);
        DeliveryPolicy { at_once, time_limit, backoff, max_attempts: u32::MAX, ..DeliveryPolicy::default() }
    }

    fn max_per_address(&self) -> Option<usize> {
        self.per_address
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        if message.payload().is_none() {
            return Ok(());
        }
        let id = u128::from_be_bytes(*message.id().as_bytes());
        let (number, position) = ((id >> 32) as usize, id as u32 as usize);
        let (duration, result) = self.update(number, |group| {
            (group.tried, group.in_flight) = (group.tried + 1, group.in_flight + 1);
            assert!(group.in_flight <= self.per_address.unwrap_or(1));
            self.script.lock().unwrap()(number, group.in_flight - 1)
        });
        sleep(duration).await;
        self.update(number, |group| {
            group.in_flight -= 1;
            group.confirmed.extend(result.is_ok().then_some(position));
        });
        result
    }
}
