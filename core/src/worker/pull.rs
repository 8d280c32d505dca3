//! A worker for brokers that redeliver a message when its acknowledgement deadline passes, such as NATS JetStream and
//! Amazon SQS. An adapter implements [`PullClient`], and [`PullWorker`] does the rest.
//!
//! - **Capacity.** The worker fetches one message for each free handler, and about 250 ms of work ahead while handlers
//!   are quick, so that workers share a backlog. It fetches nothing while it is paused or waits for its store, and one
//!   message for each probe of an open circuit breaker. With [`Lanes::Key`] and free handlers, it reads past the
//!   backlog of a key, up to its [`Limits`](super::Limits).
//! - **Deadlines.** From receipt until the message is settled, its deadline is extended whenever a third has passed.
//! - **Expired receipts.** After a deadline has passed, another worker may have the message, so it is neither extended
//!   nor requeued. It is still processed and acknowledged, and the claim in the store decides which worker runs it.
//! - **Lost claims.** The same applies once a message's lease in the store has expired or was taken over, until the
//!   message is redelivered.
//! - **Redeliveries** of a message that the worker still holds only replace its receipt.
//! - **Waits.** A requeue uses up one of the broker's deliveries. So a message waits in the process if it is ordered,
//!   if the wait is within the policy's [`max_wait`](crate::Policy::max_wait), or if half of its deliveries are used.
//! - **Delivery limits.** A message that the broker may stop delivering is backed up among the store's dead letters
//!   until it is settled. See [`Subscription::max_deliveries`]. With durable retries, it moves into a store that outlives
//!   the worker instead of waiting in the process.
//! - **Shutdown.** An open fetch may finish, and unfinished messages are requeued. Ordered ones go last, after all
//!   handlers have ended and all acknowledgements are sent.

// `fetch` receives as many messages as `demand` allows, and registers them in `held`. `source` passes them to the
// worker and records its decisions there. `calls` sends what is due to the broker, and `rescue` writes the backups.
// `takeover` precedes the fetches of an ordered worker.
mod calls;
mod client;
mod collect;
mod demand;
mod discards;
mod fetch;
mod held;
mod lag;
mod rescue;
mod source;
mod takeover;

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::source::Consumer;
use super::follow::Followed;
use super::{Adapter, HealthCell, Lanes, Summary, Worker, WorkerBuilder, WorkerConfig, WorkerError};
use crate::health::IssueKind;

pub use client::{
    Backlog, EntryResults, PullClient, PullError, PullErrorKind, Pulled, Receipt, Subscription,
    deliveries_needed,
};
pub use collect::{CollectError, Moved, PullCollector};
pub use discards::Discards;

/// An [`Adapter`] that builds a [`PullWorker`].
pub trait PullAdapter: Adapter {
    /// Returns the ordering that applies unless the user sets another. By default there is none.
    fn default_lanes(&self) -> Lanes {
        Lanes::None
    }
}

/// The error with which a [`PullWorker`] stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PullWorkerError {
    /// The queue can't be consumed, and waiting would not help.
    #[error(transparent)]
    Broker(#[from] PullError),
    /// The worker failed permanently.
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

/// Consumes a queue through the [`PullClient`] of the adapter `A`, and runs a handler once for each message ID. The
/// [module](self) describes how it treats the broker's deadlines.
///
/// # Examples
///
/// ```
/// use std::sync::Arc;
///
/// use einmal::worker::pull::{PullAdapter, PullClient, PullWorker};
/// use einmal::worker::{Adapter, Chosen, Worker};
/// use einmal::{InvalidSetting, Settings};
///
/// struct Config(Arc<dyn PullClient>);
///
/// impl PullAdapter for Config {}
///
/// impl Adapter for Config {
///     type Letters = ();
///     type Worker = PullWorker<Self>;
///     type Error = InvalidSetting;
///
///     fn scope(&self) -> &str {
///         self.0.queue()
///     }
///
///     fn join(
///         self,
///         chosen: Chosen<()>,
///         worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
///     ) -> Result<Self::Worker, InvalidSetting> {
///         Ok(PullWorker::new(worker(chosen.settings.store_dead_letters())?, self.0))
///     }
/// }
/// ```
pub struct PullWorker<A> {
    worker: Arc<Worker>,
    client: Arc<dyn PullClient>,
    adapter: PhantomData<fn() -> A>,
}

impl<A> fmt::Debug for PullWorker<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("PullWorker");
        debug.field("queue", &self.client.queue()).field("worker", &self.worker).finish_non_exhaustive()
    }
}

impl<A: PullAdapter> PullWorker<A> {
    /// Returns a builder for a worker with these consumer settings.
    pub fn builder(config: A) -> WorkerBuilder<A> {
        let lanes = config.default_lanes();
        WorkerBuilder::new(config, WorkerConfig { lanes, ..WorkerConfig::default() })
    }

    /// For adapters: connects `worker` to `client`. Call it in [`Adapter::join`].
    #[must_use]
    pub fn new(worker: Worker, client: Arc<dyn PullClient>) -> Self {
        worker
            .health()
            .issue(IssueKind::Broker)
            .fail_readiness(format!("not subscribed to {:?} yet", client.queue()));
        Self { worker: Arc::new(worker), client, adapter: PhantomData }
    }

    /// Returns the client, so that a fault test can wrap it.
    #[doc(hidden)]
    #[must_use]
    pub fn into_client(self) -> Arc<dyn PullClient> {
        self.client
    }

    /// Returns what a job queue needs to follow this consumer.
    ///
    /// # Errors
    /// Returns the reason why the consumer can't be followed.
    #[doc(hidden)]
    pub fn __private_followed(&self) -> Result<Followed, &'static str> {
        self.client.__private_followed(&self.worker)
    }

    /// Processes messages until `shutdown` is cancelled. It then lets running handlers finish, acknowledges their
    /// messages and requeues the others. A worker can run only once.
    ///
    /// The worker waits indefinitely for an unavailable broker, and reports that in its [`health`](Self::health).
    ///
    /// # Errors
    /// Fails if the queue's settings are unusable, or if the store fails permanently. No unsettled message is lost.
    ///
    /// # Cancel safety
    /// Dropping the future stops all handlers without releasing their claims, and their messages are redelivered only
    /// after their deadlines. Cancel `shutdown` instead.
    pub async fn run(&self, shutdown: CancellationToken) -> Result<Summary, PullWorkerError> {
        run(Arc::clone(&self.worker), Arc::clone(&self.client), shutdown).await
    }

    /// Returns the health of the worker and its consumer.
    #[must_use]
    pub fn health(&self) -> &HealthCell {
        self.worker.health()
    }

    /// Returns the counts of the deliveries so far, by result.
    #[must_use]
    pub fn summary(&self) -> Summary {
        self.worker.summary()
    }
}

/// The future is boxed so that it is compiled once in this crate.
fn run(
    worker: Arc<Worker>,
    client: Arc<dyn PullClient>,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<Summary, PullWorkerError>> {
    Box::pin(async move {
        if let Some(result) = worker.check_start(&shutdown).await {
            return Ok(result?);
        }
        let consumer = Arc::new(Consumer::new(&worker, client));
        let (sender, source) = source::channel(&consumer);
        let fetching = spawn(&consumer, fetch::run(Arc::clone(&worker), Arc::clone(&consumer), sender));
        let rescuing = spawn(&consumer, rescue::run(Arc::clone(&consumer)));
        let calling = spawn(&consumer, calls::run(Arc::clone(&consumer)));
        let leasing = Arc::clone(&consumer);
        let leasing = spawn(&consumer, async move { takeover::maintain_lease(&leasing).await });
        let worked = spawn(&consumer, async move { worker.run(source, shutdown).await }).await;
        let fetched = fetching.await;
        consumer.drained.raise();
        rescuing.await.map_err(WorkerError::Panicked)?;
        calling.await.map_err(WorkerError::Panicked)?;
        consumer.shared.flow.positions.save_at_shutdown(&consumer.shared.flow).await;
        leasing.abort();
        let _ = leasing.await;
        if let Some(lease) = consumer.lease.send_replace(None) {
            lease.release().await;
        }
        let summary = worked.map_err(WorkerError::Panicked)??;
        fetched.map_err(WorkerError::Panicked)??;
        Ok(summary)
    })
}

/// Spawns a task whose end or panic shuts the worker down.
fn spawn<T: Send + 'static>(
    consumer: &Consumer,
    task: impl Future<Output = T> + Send + 'static,
) -> AbortOnDropHandle<T> {
    let guard = scopeguard::guard(Arc::clone(&consumer.shared), |shared| shared.closing.raise());
    AbortOnDropHandle::new(tokio::spawn(async move {
        let _guard = guard;
        task.await
    }))
}
