//! A relay on an in-memory store, for the tests of the Kafka and RabbitMQ destinations.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use einmal::outbox::{Message, Outbox};
use einmal::relay::{DeliveryPolicy, Destination, Relay};
use einmal::store::queue::{ListKind, Listed, QueueName};
use einmal::{
    Backoff, Context, DedupKey, DedupStore, Failure, Idempotent, MemoryStore, MessageId, Scope, Settings,
};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::running::{POLL_INTERVAL, WAIT_TIMEOUT, until};

const DESTINATION: &str = "out";
pub const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

/// Returns a delivery policy under which one counted attempt produces a dead letter, so that the tests notice each
/// counted attempt.
pub fn single_attempt() -> DeliveryPolicy {
    let backoff =
        Backoff { initial: Duration::from_millis(50), factor: 2.0, max: Duration::from_millis(400) };
    DeliveryPolicy {
        time_limit: Duration::from_secs(3),
        max_attempts: 1,
        backoff,
        ..DeliveryPolicy::default()
    }
}

pub fn unlimited_attempts() -> DeliveryPolicy {
    DeliveryPolicy { max_attempts: u32::MAX, ..single_attempt() }
}

pub fn message() -> Message {
    Message::to(DESTINATION)
}

/// Returns messages that are spread over `keys` ordering keys, each with the payload `<key> <number>`.
pub fn numbered(numbers: std::ops::Range<usize>, keys: usize) -> impl Iterator<Item = Message> {
    numbers.map(move |n| message().in_order_of((n % keys).to_string()).payload(format!("{} {n}", n % keys)))
}

/// Asserts that `read`, ignoring duplicate IDs, holds exactly `numbered(0..count, keys)`, in order within each key.
pub fn assert_in_order(read: impl IntoIterator<Item = (String, Vec<u8>)>, count: usize, keys: usize) {
    let (mut ids, mut by_key) = (HashSet::new(), BTreeMap::<usize, Vec<usize>>::new());
    for (_, payload) in read.into_iter().filter(|(id, _)| ids.insert(id.clone())) {
        let text = String::from_utf8(payload).unwrap();
        let (key, number) = text.split_once(' ').unwrap();
        by_key.entry(key.parse().unwrap()).or_default().push(number.parse().unwrap());
    }
    assert_eq!(by_key, (0..keys).map(|key| (key, (key..count).step_by(keys).collect())).collect());
}

pub struct TestRelay {
    store: Arc<MemoryStore>,
    relay: Arc<Relay>,
    _task: AbortOnDropHandle<()>,
}

impl TestRelay {
    pub fn start(destination: impl Destination) -> Self {
        let store = Arc::new(MemoryStore::default());
        let relay = Arc::new(
            Relay::builder(Arc::clone(&store)).destination(DESTINATION, destination).build().unwrap(),
        );
        let running = Arc::clone(&relay);
        let task = tokio::spawn(async move { drop(running.run(CancellationToken::new()).await.unwrap()) });
        Self { store, relay, _task: AbortOnDropHandle::new(task) }
    }

    /// Adds the messages to the outbox as part of one outcome, and returns their IDs.
    pub async fn send(&self, messages: impl IntoIterator<Item = Message>) -> Vec<String> {
        let scope = Scope::new("test").unwrap();
        let settings = Settings::new(scope.clone()).outbox(Outbox::new([DESTINATION]));
        let unused = |_: Context| async { Ok::<(), Failure>(()) };
        let idempotent = Idempotent::new(Arc::clone(&self.store), unused, settings).unwrap();
        let key = DedupKey::new(scope, MessageId::new(rand::random::<u64>().to_string()).unwrap());
        let mut ids = Vec::new();
        let sent = idempotent.run_sending(&key, None, |sender| {
            ids.extend(messages.into_iter().map(|message| sender.send(message).unwrap().to_string()));
            async { Ok::<(), Failure>(()) }
        });
        let _ = sent.await.unwrap();
        ids
    }

    /// Returns the number of messages that the destination has confirmed.
    pub fn sent(&self) -> u64 {
        self.relay.summary()[0].sent
    }

    /// Waits until at least `count` messages are confirmed and exactly `dead` are dead-lettered. Fails if more are
    /// dead-lettered.
    pub async fn until_sent(&self, count: u64, dead: u64) {
        let done = || {
            let summary = &self.relay.summary()[0];
            anyhow::ensure!(summary.buried <= dead, "too many messages were dead-lettered");
            Ok(summary.sent >= count && summary.buried == dead)
        };
        if let Err(error) = until("confirmations", done).await {
            let (dead, health) = (self.list(ListKind::Dead).await, self.relay.health().read_with_details());
            panic!("{error}: {:?}, {health:?}, {dead:?}", self.relay);
        }
    }

    /// Waits for a health issue that contains `expected`, and returns its full text.
    pub async fn until_health_issue(&self, expected: &str) -> String {
        let find_issue = || {
            self.relay
                .health()
                .read_with_details()
                .reasons
                .into_iter()
                .find(|reason| reason.contains(expected))
        };
        let mut found = None;
        let waited = until(expected, || {
            found = find_issue();
            Ok(found.is_some())
        });
        waited.await.unwrap_or_else(|error| panic!("{error}: {:?}", self.relay.health().read_with_details()));
        found.unwrap()
    }

    pub async fn until_healthy(&self) {
        until("good health", || Ok(self.relay.health().read_with_details().reasons.is_empty()))
            .await
            .unwrap();
    }

    /// Returns whether the relay is ready and has not paused its destination. Single messages may still be postponed.
    pub fn is_delivering(&self) -> bool {
        let health = self.relay.health().read_with_details();
        health.ready && !health.reasons.iter().any(|reason| reason.starts_with("the destination "))
    }

    async fn list(&self, kind: ListKind) -> Vec<Listed> {
        let queue = QueueName::new(DESTINATION).unwrap();
        self.store.queue().unwrap().list(&queue, kind, None, 1000).await.unwrap().entries
    }

    /// Waits until the last error of the message with this ID contains `expected`.
    pub async fn until_error(&self, kind: ListKind, id: &str, expected: &str) -> Listed {
        let has_error = |listed: &Listed| {
            listed.id.to_string() == id
                && listed.history.last_error.as_ref().is_some_and(|error| error.contains(expected))
        };
        let found = async {
            loop {
                if let Some(listed) = self.list(kind).await.into_iter().find(has_error) {
                    return listed;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        match tokio::time::timeout(WAIT_TIMEOUT, found).await {
            Ok(listed) => listed,
            Err(_) => panic!("no error contains {expected:?}: {:?}", self.list(kind).await),
        }
    }
}
