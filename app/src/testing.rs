//! [`Harness`], which tests a handler without a broker, and [`CrashTest`], which interrupts it.
//!
//! ```
//! use einmal_app::testing::{Harness, Outcome};
//! use einmal_app::{Json, Message, Sender, handler};
//!
//! async fn charge(Json(cents): Json<i64>, out: Sender) -> anyhow::Result<()> {
//!     out.send(Message::to("receipts").json(&cents)?)?;
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() {
//! let test = Harness::new(handler(charge)).destination("receipts");
//! assert_eq!(test.deliver("p1", &100).await, Outcome::Handled);
//! assert_eq!(test.deliver("p1", &100).await, Outcome::Duplicate);
//! assert_eq!(test.sent::<i64>("receipts").await, [100]);
//! # }
//! ```
#![allow(clippy::panic, reason = "a test fails by panicking")]

mod crash;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use async_trait::async_trait;
use einmal::__private::defaults::HARNESS_BACKOFF;
use einmal::__private::for_harness;
use einmal::outbox::Outbox;
use einmal::relay::Outgoing;
use einmal::store::LocalState;
use einmal::store::queue::{EntryId, ListKind, QueueName};
use einmal::{
    DeadLetter, DeadLetterError, DeadLetters, DedupStore, Delivery, Disposition, Idempotent, Identify, Later,
    MemoryStore, Policy, Position, Run, Scope, Settings, Settled,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

pub use self::crash::{CrashError, CrashReport, CrashTest, mock_call};
use crate::consumer::Consumer;
use crate::handler::IntoHandler;
use crate::source::Source;

/// The messages that earlier test runs left in the outbox of a shared store, by the ID of this run and the destination.
static LEFTOVERS: Mutex<BTreeMap<(u64, String), BTreeSet<EntryId>>> = Mutex::new(BTreeMap::new());

/// What became of one delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The handler succeeded, and its outcome is stored.
    Handled,
    /// The handler did not run, because the message was handled or dead-lettered before.
    Duplicate,
    /// The message was skipped without an outcome.
    Skipped,
    /// The handler failed, and an attempt was counted. Deliver the message again for the next attempt.
    /// [`Harness::last_error`] has the cause.
    Retry,
    /// The message has to wait, and no attempt was counted: it snoozed, a dependency is unavailable, or its retry is
    /// not due yet.
    Postponed,
    /// The message was dead-lettered. [`Harness::dead_letters`] has the reason.
    DeadLettered,
    /// The store failed with this error, and no attempt was counted.
    Unsettled(String),
}

/// Delivers messages to a handler through the same claims, retries, transactions and outbox as a worker.
///
/// It finds IDs and writes to an inbox as a [`Service`](crate::Service) does, but has no circuit breaker, and no
/// backoff unless your policy sets one. A batch handler receives one message at a time. Every method panics if the
/// settings are invalid or the store can't be read.
///
/// Attempts are limited as with [durable retries](Consumer::durable_retries), so by default a failing message keeps
/// returning [`Outcome::Retry`]. It is not stored, and holds no key.
///
/// ```
/// use einmal_app::testing::{Harness, Outcome};
/// use einmal_app::{Json, handler};
///
/// async fn charge(Json(cents): Json<i64>) {}
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let test = Harness::new(handler(charge));
/// assert_eq!(test.deliver("p1", &100).await, Outcome::Handled);
/// assert_eq!(test.deliver("p2", "not a number").await, Outcome::DeadLettered);
/// assert_eq!(test.dead_letters().len(), 1);
/// # Ok(())
/// # }
/// ```
#[must_use]
pub struct Harness<S, R> {
    store: S,
    /// Identifies this test run on a shared store, whose contents outlive it.
    run_id: Option<u64>,
    settings: Settings,
    id_header: String,
    destinations: BTreeSet<String>,
    dead_letters: Recorded,
    last_error: Mutex<Option<String>>,
    /// The handler, until the first delivery has fixed the settings.
    handler: Mutex<Option<R>>,
    idempotent: OnceLock<Idempotent<S, R>>,
}

impl<R: Run> Harness<MemoryStore, R> {
    /// Runs a handler that needs no transaction on a new in-memory store.
    pub fn new(handler: impl IntoHandler<MemoryStore, Run = R>) -> Self {
        Self::with_store(MemoryStore::default(), handler)
    }
}

impl<S: DedupStore + Clone, R: Run> Harness<S, R> {
    /// Runs a handler on `store`, in the scope `test`. Open an embedded store in a temporary directory.
    ///
    /// A shared store, such as PostgreSQL, need not be empty. Each time you connect, the scope gets a new random
    /// suffix, and [`sent`](Self::sent) omits the messages from before the first delivery. Harnesses on clones of one
    /// store see each other's outcomes and messages.
    ///
    /// Reset your own tables yourself. Tests that send to one destination concurrently each need their own schema or
    /// prefix.
    pub fn with_store(store: S, handler: impl IntoHandler<S, Run = R>) -> Self {
        let run_id = store.local_state().filter(|_| store.capabilities().shared).map(LocalState::id);
        let scope = run_id.map_or_else(|| "test".to_owned(), |id| format!("test-{id:016x}"));
        Self {
            handler: Mutex::new(Some(handler.into_run(&store))),
            store,
            run_id,
            settings: for_harness(Settings::new(or_panic(Scope::new(&scope))))
                .identify(Identify::default().strict_json())
                .policy(without_backoff()),
            id_header: "message-id".to_owned(),
            destinations: BTreeSet::new(),
            dead_letters: Recorded::default(),
            last_error: Mutex::default(),
            idempotent: OnceLock::new(),
        }
    }

    /// Takes the settings of the consumer that you run in production. Call this before the first delivery.
    ///
    /// The harness uses its format, ID sources, policy, fingerprint, modes and `recover` function, and does not
    /// connect to its broker. It keeps its own scope, and ignores the backoff and flow control.
    pub fn consumer<K: Source>(mut self, consumer: impl Into<Consumer<K>>) -> Self {
        let consumer = consumer.into();
        match consumer.source.job_queue() {
            Some(queue) => self.destinations.extend([queue.to_owned()]),
            None => self.id_header = consumer.ids.header.clone().unwrap_or(self.id_header),
        }
        self.settings(|settings| or_panic(consumer.apply_to(settings)).policy(without_backoff()))
    }

    /// Declares a destination that the handler sends to. Call this before the first delivery.
    pub fn destination(mut self, name: impl Into<String>) -> Self {
        self.destinations.insert(name.into());
        self
    }

    /// Changes the settings, such as the policy or the source of message IDs. Call this before the first delivery.
    pub fn settings(mut self, change: impl FnOnce(Settings) -> Settings) -> Self {
        self.settings = change(self.settings);
        self
    }

    /// Returns the store, for reading what a transactional handler wrote.
    #[must_use]
    pub fn store(&self) -> &S {
        &self.store
    }

    /// Delivers `payload` as JSON from the queue `test`, with `id` in the header `message-id`, or in the
    /// [consumer](Self::consumer)'s `id_header`. A consumer that reads the ID from the payload ignores `id`.
    pub async fn deliver(&self, id: &str, payload: &(impl Serialize + ?Sized)) -> Outcome {
        let delivery = self.delivery(id, or_panic(serde_json::to_vec(payload)));
        self.process(&delivery).await
    }

    /// Delivers a message with any topic, headers and payload.
    ///
    /// If a format splits the message, its events run in order until one has to be delivered again. Once all are
    /// settled, the outcome is `DeadLettered` if any event was, or else `Handled` if any ran.
    pub async fn process(&self, delivery: &Delivery) -> Outcome {
        note_leftovers(&self.store, self.run_id, &self.destinations).await;
        let disposition = self.idempotent().process(delivery, &CancellationToken::new()).await;
        let error = self.idempotent().take_latest_error();
        *lock(&self.last_error) = error.inspect(|error| eprintln!("the attempt failed: {error}"));
        to_outcome(disposition, self.idempotent().uses_store()).await
    }

    /// Returns the error and its causes if the latest delivery ended in a failed attempt. The error is also printed,
    /// so that it appears in the output of a failing test.
    #[must_use]
    pub fn last_error(&self) -> Option<String> {
        lock(&self.last_error).clone()
    }

    /// Returns the JSON payloads that are stored for `destination`.
    pub async fn sent<T: DeserializeOwned>(&self, destination: &str) -> Vec<T> {
        let parse = |message: &Outgoing| serde_json::from_slice(message.payload().map_or(&[], |bytes| bytes));
        self.sent_messages(destination).await.iter().map(parse).map(or_panic).collect()
    }

    /// Returns the messages that are stored for `destination`, with their keys and headers.
    pub async fn sent_messages(&self, destination: &str) -> Vec<Outgoing> {
        note_leftovers(&self.store, self.run_id, &self.destinations).await;
        let mut messages = or_panic(stored_messages(&self.store, destination).await);
        if let Some(run_id) = self.run_id
            && let Some(leftovers) = lock(&LEFTOVERS).get(&(run_id, destination.to_owned()))
        {
            messages.retain(|message| !leftovers.contains(&message.id()));
        }
        messages
    }

    /// Returns the dead letters so far, each with its reason and the handler's last error.
    #[must_use]
    pub fn dead_letters(&self) -> Vec<DeadLetter> {
        lock(&self.dead_letters.0).clone()
    }

    fn delivery(&self, id: &str, payload: Vec<u8>) -> Delivery {
        // Single writes apply only to messages that have a redelivery flag or an offset.
        Delivery::new(Position::in_queue("test"), Some(payload.into()))
            .with_redelivered(false)
            .with_headers(vec![(self.id_header.clone().into(), Some(id.to_owned().into()))])
    }

    fn idempotent(&self) -> &Idempotent<S, R> {
        self.idempotent.get_or_init(|| {
            let mut settings = self.settings.clone().dead_letters(self.dead_letters.clone());
            if !self.destinations.is_empty() {
                settings = settings.outbox(Outbox::new(&self.destinations));
            }
            let handler = lock(&self.handler).take();
            let handler = or_panic(handler.ok_or("its settings are invalid"));
            or_panic(Idempotent::from_run(self.store.clone(), handler, settings))
        })
    }
}

impl<S, R> fmt::Debug for Harness<S, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Harness").field("destinations", &self.destinations).finish_non_exhaustive()
    }
}

// These functions are outside `Harness`, whose methods are compiled for each store and handler.

async fn to_outcome(disposition: Disposition, uses_store: bool) -> Outcome {
    match disposition {
        Disposition::Settle(Settled::Duplicate(_) | Settled::FailedBefore(_)) => Outcome::Duplicate,
        Disposition::Settle(Settled::DeadLettered { .. }) => Outcome::DeadLettered,
        Disposition::Settle(Settled::Ignored) => Outcome::Skipped,
        Disposition::Settle(Settled::Passed { .. }) if uses_store => Outcome::Skipped,
        Disposition::Settle(_) => Outcome::Handled,
        Disposition::Later { why: Later::Failed, .. } => {
            // Stores count in whole milliseconds, so the next attempt is due after twice the backoff.
            tokio::time::sleep(2 * HARNESS_BACKOFF.max).await;
            Outcome::Retry
        }
        Disposition::Later { .. } => Outcome::Postponed,
        Disposition::Unsettled(cause) => Outcome::Unsettled(cause.to_string()),
    }
}

async fn stored_messages(store: &dyn DedupStore, destination: &str) -> anyhow::Result<Vec<Outgoing>> {
    let queue = store.queue().ok_or_else(|| anyhow::anyhow!("the store has no outbox"))?;
    let name = QueueName::new(destination)?;
    let mut entries = Vec::new();
    let mut after = None;
    loop {
        let page = queue.list(&name, ListKind::Waiting, after, 100).await?;
        entries.extend(page.entries);
        after = page.next;
        if after.is_none() {
            entries.sort_by_key(|entry| entry.number);
            return Ok(entries.iter().filter_map(Outgoing::from_listed).collect());
        }
    }
}

async fn note_leftovers(store: &dyn DedupStore, run_id: Option<u64>, destinations: &BTreeSet<String>) {
    let Some(run_id) = run_id else { return };
    for destination in destinations {
        let key = (run_id, destination.clone());
        let is_noted = lock(&LEFTOVERS).contains_key(&key);
        // A test may begin with a store outage, which its delivery reports.
        if !is_noted && let Ok(messages) = stored_messages(store, destination).await {
            lock(&LEFTOVERS).entry(key).or_insert_with(|| messages.iter().map(Outgoing::id).collect());
        }
    }
}

fn without_backoff() -> Policy {
    or_panic(Policy::builder().backoff(HARNESS_BACKOFF).build())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn or_panic<T>(result: Result<T, impl fmt::Display>) -> T {
    result.unwrap_or_else(|error| panic!("the test harness failed: {error}"))
}

#[derive(Clone, Debug, Default)]
struct Recorded(Arc<Mutex<Vec<DeadLetter>>>);

#[async_trait]
impl DeadLetters for Recorded {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        lock(&self.0).push(dead_letter);
        Ok(())
    }
}
