//! Fixtures for outbox and relay tests: a store with a queue, functions that inspect the queue, a scripted
//! destination, a running relay, and helpers that advance the clock.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::outbox::{Message, Outbox};
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Relay, RelayError, Summary, Undelivered};
use einmal::store::queue::{ListKind, Listed, QueueName};
use einmal::{Clock, DedupStore, Idempotent, MemoryConfig, MemoryStore, Settings};
use einmal_testkit::{FaultyStore, ManualClock};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::{MemoryDeadLetters, key, settings};

pub type Store = FaultyStore<MemoryStore>;

pub fn store(clock: &ManualClock) -> Store {
    FaultyStore::new(MemoryStore::new(MemoryConfig::default(), clock.shared()))
}

pub fn outbox_settings(clock: &ManualClock) -> Settings {
    settings(clock, &MemoryDeadLetters::default()).outbox(Outbox::new(["out", "other"]))
}

/// Returns a message for the destination "out". The part of `text` before the first dash is its ordering key.
pub fn message(text: &str) -> Message {
    let key = text.split('-').next().unwrap();
    Message::to("out").in_order_of(key).payload(text.to_owned())
}

pub fn text(message: &Outgoing) -> String {
    String::from_utf8(message.payload().map(Bytes::as_ref).unwrap_or_default().to_vec()).unwrap()
}

pub async fn list(store: &dyn DedupStore, list_kind: ListKind) -> Vec<Listed> {
    store
        .queue()
        .unwrap()
        .list(&QueueName::new("out").unwrap(), list_kind, None, 100_000)
        .await
        .unwrap()
        .entries
}

/// Returns the messages that are queued for the destination "out".
pub async fn waiting(store: &dyn DedupStore) -> Vec<Outgoing> {
    list(store, ListKind::Waiting).await.iter().map(|listed| Outgoing::from_listed(listed).unwrap()).collect()
}

pub async fn waiting_texts(store: &dyn DedupStore) -> Vec<String> {
    waiting(store).await.iter().map(text).collect()
}

/// Stores `messages` in the outbox, as part of a single operation.
pub async fn send(store: &Store, clock: &ManualClock, messages: impl IntoIterator<Item = Message>) {
    let idempotent = Idempotent::without_handler(store.inner().clone(), outbox_settings(clock)).unwrap();
    let work = async |sender: einmal::outbox::Sender| {
        messages.into_iter().try_for_each(|message| sender.send(message).map(drop))
    };
    let _ = idempotent.run_sending(&key(&rand::random::<u64>().to_string()), None, work).await.unwrap();
}

/// Maps a message's text to the duration and the result of its delivery.
type Script = dyn Fn(&str) -> (Duration, Result<(), Undelivered>) + Send;

/// A destination that follows a script. Without a script, it confirms every message immediately.
#[derive(Clone)]
pub struct ScriptedDestination {
    clock: ManualClock,
    pub policy: DeliveryPolicy,
    pub max_per_address: Option<usize>,
    state: Arc<Mutex<DestinationState>>,
}

#[derive(Default)]
struct DestinationState {
    script: Option<Box<Script>>,
    /// The text and the start time of each attempted delivery.
    tried: Vec<(String, Duration)>,
    /// The text and the message ID of each confirmed delivery.
    confirmed: Vec<(String, String)>,
}

impl ScriptedDestination {
    pub fn new(clock: &ManualClock) -> Self {
        Self {
            clock: clock.clone(),
            policy: DeliveryPolicy::default(),
            max_per_address: None,
            state: Arc::default(),
        }
    }

    pub fn script(&self, script: impl Fn(&str) -> (Duration, Result<(), Undelivered>) + Send + 'static) {
        self.state.lock().unwrap().script = Some(Box::new(script));
    }

    pub fn respond_with(&self, result: impl Fn(&str) -> Result<(), Undelivered> + Send + 'static) {
        self.script(move |text| (Duration::ZERO, result(text)));
    }

    pub fn tried(&self) -> Vec<String> {
        self.state.lock().unwrap().tried.iter().map(|(text, _)| text.clone()).collect()
    }

    pub fn tried_at(&self) -> Vec<Duration> {
        self.state.lock().unwrap().tried.iter().map(|(_, time)| *time).collect()
    }

    pub fn confirmed(&self) -> Vec<String> {
        self.confirmed_with_ids().into_iter().map(|(text, _)| text).collect()
    }

    pub fn confirmed_with_ids(&self) -> Vec<(String, String)> {
        self.state.lock().unwrap().confirmed.clone()
    }

    pub fn confirmed_count(&self) -> usize {
        self.state.lock().unwrap().confirmed.len()
    }
}

#[async_trait]
impl Destination for ScriptedDestination {
    fn policy(&self) -> DeliveryPolicy {
        self.policy
    }

    fn max_per_address(&self) -> Option<usize> {
        self.max_per_address
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let text = text(message);
        assert_ne!(text, "panic");
        let (duration, result) = {
            let mut state = self.state.lock().unwrap();
            state.tried.push((text.clone(), self.clock.monotonic()));
            state.script.as_ref().map_or((Duration::ZERO, Ok(())), |script| script(&text))
        };
        if !duration.is_zero() {
            self.clock.sleep(duration).await;
        }
        result.inspect(|()| self.state.lock().unwrap().confirmed.push((text, message.id().to_string())))
    }
}

/// A relay that runs in a background task.
pub struct RunningRelay {
    pub relay: Arc<Relay>,
    pub shutdown: CancellationToken,
    pub task: JoinHandle<Result<Vec<Summary>, RelayError>>,
}

impl RunningRelay {
    pub fn for_destination(store: &Store, clock: &ManualClock, destination: &ScriptedDestination) -> Self {
        Self::spawn(
            Relay::builder(store.clone())
                .clock(clock.shared())
                .destination("out", destination.clone())
                .build()
                .unwrap(),
        )
    }

    pub fn spawn(relay: Relay) -> Self {
        let (relay, shutdown) = (Arc::new(relay), CancellationToken::new());
        let (running, stop) = (Arc::clone(&relay), shutdown.clone());
        Self { relay, shutdown, task: tokio::spawn(async move { running.run(stop).await }) }
    }

    /// Returns the relay's health issues as one string.
    pub fn reasons(&self) -> String {
        self.relay.health().read_with_details().reasons.join("; ")
    }
}

/// Advances the clock from one timer to the next until `condition` is true. Panics after one simulated day.
pub async fn run_until(clock: &ManualClock, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = clock.monotonic() + Duration::from_secs(24 * 3600);
    loop {
        for _ in 0..8 {
            tokio::task::yield_now().await;
        }
        if condition().await {
            return;
        }
        assert!(clock.monotonic() < deadline, "the condition is still false after one simulated day");
        clock.advance_to_next();
    }
}

pub async fn run_for(clock: &ManualClock, time: Duration) {
    let deadline = clock.monotonic() + time;
    run_until(clock, async || clock.monotonic() >= deadline).await;
}

pub async fn is_queue_empty(store: &Store) -> bool {
    store.inner().queue().unwrap().look().await.unwrap().iter().all(|counts| counts.waiting == 0)
}
