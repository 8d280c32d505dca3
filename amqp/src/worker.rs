//! Joins a consumer of a queue to Einmal's worker.
//!
//! By default nothing is kept in order: a queue with several consumers has no order to keep.

use std::sync::Arc;

use einmal::worker::{
    Adapter, Chosen, HealthCell, Lanes, Summary, Worker, WorkerBuilder, WorkerConfig, WorkerError,
};
use einmal::{InvalidSetting, Settings};
use tokio_util::sync::CancellationToken;

use crate::client::connection::Broker;
use crate::client::consumer::AmqpConsumer;
use crate::client::arguments::Expectations;
use crate::client::publisher::Publisher;
use crate::config::AmqpConfig;
use crate::dead_letter::{AmqpDeadLetters, DeadLetterQueue};
use crate::error::AmqpError;
use crate::message::stored::{to_stored, from_stored};

/// Why an [`AmqpWorker`] stopped by itself.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AmqpWorkerError {
    /// The consumer could not go on, or did not close.
    #[error(transparent)]
    Amqp(#[from] AmqpError),
    /// The worker could not go on.
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

/// Consumes a queue, and runs a handler once for each message id.
#[derive(Debug)]
pub struct AmqpWorker {
    config: AmqpConfig,
    worker: Arc<Worker>,
    publisher: Arc<Publisher>,
    dead_letters: Option<DeadLetterQueue>,
    expected: Option<Expectations>,
    in_order: bool,
}

impl AmqpWorker {
    /// Begins with the settings of the consumer.
    pub fn builder(config: AmqpConfig) -> AmqpWorkerBuilder {
        AmqpWorkerBuilder::new(config, WorkerConfig { lanes: Lanes::None, ..WorkerConfig::default() })
    }

    /// Consumes until `shutdown` is cancelled, which gives what runs the time to end, and acknowledges it. A worker
    /// runs once.
    ///
    /// A broker that can't be reached or goes away is waited for, for ever; the [`health`](AmqpWorker::health) says so.
    /// While the store is unavailable, the worker does not subscribe to the queue.
    ///
    /// # Errors
    /// When a queue is there with other arguments than it was to be made with, when the store has failed for good, or
    /// when the connection did not close in time. Nothing that is not settled is lost.
    ///
    /// # Cancel safety
    /// Dropping the future stops all handlers, and drops the connection; claims are not given back. Cancel `shutdown`
    /// instead.
    pub async fn run(&self, shutdown: CancellationToken) -> Result<Summary, AmqpWorkerError> {
        let (health, publisher) = (self.worker.health().clone(), Arc::clone(&self.publisher));
        let (dead_letters, expected) = (self.dead_letters.clone(), self.expected);
        let worker = Some(Arc::clone(&self.worker));
        let (source, consumer) = AmqpConsumer::start_with(
            &self.config,
            health,
            publisher,
            dead_letters,
            expected,
            self.in_order,
            worker,
        );
        self.worker.run_member(source, consumer, shutdown).await
    }

    /// How worker and consumer are.
    #[must_use]
    pub fn health(&self) -> &HealthCell {
        self.worker.health()
    }

    /// What has been answered so far.
    #[must_use]
    pub fn summary(&self) -> Summary {
        self.worker.summary()
    }
}

/// Builds an [`AmqpWorker`]. Its scope is the queue, unless you set another.
///
/// By default nothing is processed in order ([`Lanes::None`]): a queue with several consumers has none. For a queue's
/// own order there is [`Lanes::Partition`] with one consumer, or [one at a time](crate::Queues::single_active_consumer).
/// Among the places for message ids the property `message_id` is the header `message-id`.
pub type AmqpWorkerBuilder = WorkerBuilder<AmqpConfig>;

impl Adapter for AmqpConfig {
    type Letters = DeadLetterQueue;
    type Worker = AmqpWorker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        self.queue()
    }

    fn join(
        self,
        chosen: Chosen<DeadLetterQueue>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<AmqpWorker, InvalidSetting> {
        let Chosen { mut settings, policy, letters: dead_letters, worker: worker_config, .. } = chosen;
        self.check_max_run(policy.max_run())?;
        let publisher = Arc::new(Publisher::new(Broker::new(&self)));
        let (expected, in_order) = (Some(Expectations::from_policy(&policy)), worker_config.lanes != Lanes::None);
        if let Some(queue) = &dead_letters {
            queue.check(self.queue())?;
            settings =
                settings.dead_letters(AmqpDeadLetters::with_publisher(Arc::clone(&publisher), &self, queue.clone()));
        }
        let worker = Arc::new(worker(settings.originals(to_stored, from_stored))?);
        Ok(AmqpWorker { config: self, worker, publisher, dead_letters, expected, in_order })
    }
}
