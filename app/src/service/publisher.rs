//! [`Publisher`], which sends to a service's destinations from code that is not a handler.

use std::time::Duration;

use anyhow::Context as _;
use einmal::jobs::{Job, JobError, Jobs};
use einmal::outbox::{Message, Produced, Producer};
use einmal::{DedupStore, Scope, Settings, TransactionalStore};
use tokio::sync::watch;

use super::Service;
use super::wiring::Wiring;

/// How long a call waits for a service that is starting on another task.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends messages and enqueues jobs from any code, also in a transaction that you commit yourself.
///
/// Get it from [`Service::publisher`]. It is cheap to clone.
///
#[cfg_attr(all(doctest, not(feature = "sqlx")), doc = "```text")]
#[cfg_attr(any(not(doctest), feature = "sqlx"), doc = "```")]
/// use einmal_app::{Message, Publisher, SqlxStore};
///
/// async fn sign_up(pool: &sqlx::PgPool, publisher: &Publisher<SqlxStore>, user: &str) -> anyhow::Result<()> {
///     let mut tx = pool.begin().await?;
///     sqlx::query("INSERT INTO users VALUES ($1)").bind(user).execute(&mut *tx).await?;
///     publisher.send_in(&mut tx, Message::to("mails").json(user)?).await?;
///     Ok(tx.commit().await?)
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Publisher<S> {
    store: S,
    outbox: OutboxWatch,
}

#[derive(Clone, Debug)]
struct OutboxWatch(watch::Receiver<OutboxState>);

// Tokio's types lose these traits under its feature `parking_lot`, which actix-web enables.
impl std::panic::UnwindSafe for OutboxWatch {}
impl std::panic::RefUnwindSafe for OutboxWatch {}

#[derive(Debug, Default)]
enum OutboxState {
    #[default]
    NotStarted,
    Started(Option<Producer>),
}

/// Hands the outbox to the publishers when the service starts, because only then are all destinations known.
#[derive(Default)]
pub(super) struct Publishers(watch::Sender<OutboxState>);

impl Publishers {
    pub(super) fn start(&self, wiring: &Wiring) -> anyhow::Result<()> {
        let settings =
            wiring.clock.clone().into_iter().fold(Settings::new(Scope::new("outbox")?), Settings::clock);
        let outbox = wiring.outbox.clone().filter(|_| !self.0.is_closed());
        let producer =
            outbox.map(|outbox| Producer::with_settings(wiring.store.clone(), settings.outbox(outbox)));
        self.0.send_replace(OutboxState::Started(producer.transpose()?));
        Ok(())
    }
}

impl<S: DedupStore + Clone> Service<S> {
    /// Returns a publisher for all destinations of the service, including those that are added later. It can send as
    /// soon as the service runs.
    #[must_use]
    pub fn publisher(&self) -> Publisher<S> {
        Publisher { store: self.store.clone(), outbox: OutboxWatch(self.plan.publishers.0.subscribe()) }
    }
}

impl<S: DedupStore> Publisher<S> {
    /// Stores `message` in the outbox, once for each `id`. See [`Producer::send`].
    ///
    /// # Errors
    /// Fails with a [`ProduceError`](einmal::outbox::ProduceError), or if the service has not started.
    pub async fn send(&self, id: impl AsRef<str>, message: Message) -> anyhow::Result<Produced> {
        Ok(self.producer().await?.send(id, message).await?)
    }

    async fn producer(&self) -> anyhow::Result<Producer> {
        let mut outbox = self.outbox.0.clone();
        let started = outbox.wait_for(|state| matches!(state, OutboxState::Started(_)));
        drop(tokio::time::timeout(START_TIMEOUT, started).await);
        match &*outbox.borrow() {
            OutboxState::Started(producer) => {
                producer.clone().context("the service has no destination: call `Service::destination`")
            }
            OutboxState::NotStarted => anyhow::bail!(
                "the publisher's service has not started: send while it runs, for example from `Service::task`"
            ),
        }
    }
}

impl<S: TransactionalStore> Publisher<S> {
    /// Adds `message` to `tx`, a transaction in the store's database. It is delivered only if you commit. Each call
    /// sends a message with a new ID.
    ///
    /// # Errors
    /// Fails like [`Producer::send_in`], or if the service has not started.
    pub async fn send_in(&self, tx: &mut S::Tx, message: Message) -> anyhow::Result<()> {
        Ok(self.producer().await?.send_in(&self.store, tx, message).await?)
    }

    /// Adds `job` to `tx`, a transaction in the store's database. It runs only if you commit, and once for its ID.
    ///
    /// # Errors
    /// Fails like [`Jobs::enqueue_in`].
    pub async fn enqueue_in(&self, tx: &mut S::Tx, jobs: &Jobs, job: Job) -> Result<(), JobError> {
        jobs.enqueue_in(&self.store, tx, job).await
    }
}
