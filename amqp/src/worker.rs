//! [`AmqpWorker`], which connects a RabbitMQ consumer to Einmal's worker.

use std::sync::Arc;

use einmal::__private::{Followed, ReaderSamples, batch_needs, fit_to_batches};
use einmal::worker::{
    Adapter, Chosen, HealthCell, Lanes, Summary, Worker, WorkerBuilder, WorkerConfig, WorkerError,
};
use einmal::{InvalidSetting, Settings};
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::client::arguments::Expectations;
use crate::client::connection::Broker;
use crate::client::consumer::{AmqpConsumer, WorkerParts, await_broker};
use crate::client::publisher::Publisher;
use crate::client::samples::declared_obstacle;
use crate::client::takeover::queue_identity;
use crate::config::AmqpConfig;
use crate::dead_letter::{AmqpDeadLetters, DeadLetterQueue};
use crate::error::AmqpError;
use crate::message::stored::{from_stored, to_stored};

/// The error with which an [`AmqpWorker`] stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AmqpWorkerError {
    /// The consumer failed permanently, or did not close in time.
    #[error(transparent)]
    Amqp(#[from] AmqpError),
    /// The worker failed permanently.
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

/// Consumes a queue, and runs a handler once for each message ID.
///
/// ```no_run
/// use einmal::SledStore;
/// use einmal_amqp::{AmqpConfig, AmqpWorker};
/// use tokio_util::sync::CancellationToken;
///
/// # async fn handle(_: einmal::Context) -> Result<(), einmal::Failure> { Ok(()) }
/// async fn consume(config: AmqpConfig, store: SledStore, shutdown: CancellationToken) -> anyhow::Result<()> {
///     let worker = AmqpWorker::builder(config).store_dead_letters().build(store, handle)?;
///     worker.run(shutdown).await?;
///     Ok(())
/// }
/// ```
///
/// # Messages near the delivery limit
/// On a quorum queue that it did not declare, the worker protects a repeatedly redelivered message in three steps,
/// and is degraded while it holds such a message:
///
/// 1. After 3 redeliveries, or half of a smaller limit, it saves a backup among the store's dead letters and
///    processes the message as usual. The backup is removed when the message is settled. If the broker drops the
///    message first, the backup remains for a redrive, and workers report the health issue `dropped messages`.
/// 2. It republishes an unordered message to the end of the queue, which resets the count. That happens at half the
///    limit, or after 3 redeliveries if the limit is unknown. At three quarters, an ordered message moves into the store
///    and runs from there. It is republished instead, so that later messages overtake it, without durable retries, if it
///    is a request, or if the store fails, has no queue or would not outlive the worker.
/// 3. It moves the message to the dead-letter queue if republishing fails, and either the backup has failed or three
///    quarters of the limit are used. Republishing fails on a full `reject-publish` queue, and without write
///    permission on `amq.default`.
///
/// An ordered message can't move into the store while a handler of its key still runs. If the connection is lost again
/// meanwhile, the worker subscribes only when such handlers have ended, unless the queue has `x-expires`.
///
/// If the store fails or has no queue, an unordered message is republished instead of backed up. An ordered message
/// is then backed up in the dead-letter queue, from which the backup is not removed. All these dead letters have the
/// reason `foreign`, and their error names the delivery limit. Your own loop around
/// [`AmqpConsumer`](crate::AmqpConsumer) only republishes.
///
/// The limit is read from `x-delivery-limit` at each subscription. That fails if the queue's name, the virtual host
/// and an argument's value together exceed about 100 characters. The worker then uses the last limit that it read,
/// or assumes 20 on RabbitMQ 4 and no limit on earlier versions.
///
/// # Store outages
/// The worker checks its store every 5 s. While the store is unavailable, it cancels its subscription and holds the
/// messages that it has received. It stays subscribed if the queue is auto-delete, if the queue's arguments can't be
/// read, or if a standby consumer could overtake ordered messages. A queue with `x-expires` always has a consumer.
///
/// It also stays subscribed to a queue with `x-message-ttl` and no dead-letter exchange, because messages don't
/// expire while a consumer holds them. Messages beyond the prefetch still expire. A worker that starts during the
/// outage subscribes to such a classic queue, but not to a quorum queue, because of the delivery limit.
///
/// # Connections
/// The worker waits at most 5 s between attempts to reconnect, and does not use lapin's recovery. After a consumer
/// timeout, it reconnects with a prefetch that it can process in half that time. An ordered worker warns at startup
/// if the backoffs of one message can exceed the timeout. If dead-letter queues are turned off, a message that lapin
/// can't parse is retried every 5 minutes.
///
/// A reduced prefetch rises again when processing speeds up. If the connection is lost again before the consumer has
/// caught up, a quorum queue can deliver messages out of order.
///
/// # Checks of the queues
/// The consumer and `einmal doctor` warn if the queue, the DLQ or a delay queue is transient, auto-delete or has
/// `x-expires`, because the broker deletes such a queue with its messages. They also warn about a dead-letter
/// exchange that does not exist, and a delay queue that does not return its messages.
///
/// A message that fails and then crashes its process can be redelivered `max_attempts` + `max_crashes` + 2 times, 12
/// by default, before it is dead-lettered. If it waits in the store, only the first attempt counts, which makes 8. The
/// consumer warns if `x-delivery-limit` is below that number. Backups do not cover a policy with a limit below 3.
///
/// Unless the DLQ has its own dead-letter exchange, it loses dead letters to a TTL or to a length limit that drops
/// the oldest message. The consumer reports such arguments as a health issue. It also reports a queue that has
/// reached its `x-max-length` and deletes messages. AMQP does not show the messages lost to a TTL, a byte limit or a
/// policy.
///
/// A consumer without permission to read queue arguments still runs. It assumes the default delivery limit, and
/// cannot warn about arguments that lose messages.
///
/// RabbitMQ 4.2.6 and 4.3.0 also require `configure` to count a queue's messages. Without it, a consumer warns and
/// runs, but reports no lag and cannot notice that it receives nothing. `einmal collect` needs that permission on the
/// DLQ there.
///
/// # Lag
/// A worker's lag counts the ready messages, those in the delay queues, and those that it holds itself. AMQP does not
/// show what other consumers hold, so with several workers the lag can be too low by their prefetch.
///
/// If the broker does not count the messages, the worker keeps consuming and reports the health issue `lag`. It tries
/// again after pauses that double up to a minute, or up to an hour if the broker responds by closing the connection.
#[derive(Debug)]
pub struct AmqpWorker {
    config: AmqpConfig,
    worker: Arc<Worker>,
    publisher: Arc<Publisher>,
    dead_letters: Option<DeadLetterQueue>,
    expectations: Option<Expectations>,
    in_order: bool,
    samples: ReaderSamples,
}

impl AmqpWorker {
    /// Returns a builder for a worker with these consumer settings.
    pub fn builder(config: AmqpConfig) -> AmqpWorkerBuilder {
        AmqpWorkerBuilder::new(config, WorkerConfig { lanes: Lanes::None, ..WorkerConfig::default() })
    }

    /// Processes messages until `shutdown` is cancelled. It then lets running handlers finish and acknowledges their
    /// messages. A worker can run only once.
    ///
    /// The worker waits indefinitely for an unavailable broker, and reports that in its
    /// [`health`](AmqpWorker::health). While the store is unavailable, it does not subscribe to the queue.
    ///
    /// # Errors
    /// Fails if a queue exists with other arguments than the worker declares, if the queue is a stream, if the store
    /// fails permanently, or if the connection does not close in time. See [`AmqpErrorKind`](crate::AmqpErrorKind)
    /// for all causes. No unsettled message is lost.
    ///
    /// # Cancel safety
    /// Dropping the future stops all handlers without releasing their claims, and drops the connection. Cancel
    /// `shutdown` instead.
    pub async fn run(&self, shutdown: CancellationToken) -> Result<Summary, AmqpWorkerError> {
        self.run_boxed(shutdown).await
    }

    /// Boxes the future so that it is compiled once in this crate, instead of in every crate that awaits it.
    fn run_boxed(&self, shutdown: CancellationToken) -> BoxFuture<'_, Result<Summary, AmqpWorkerError>> {
        Box::pin(self.work(shutdown))
    }

    async fn work(&self, shutdown: CancellationToken) -> Result<Summary, AmqpWorkerError> {
        if let Some(result) = self.worker.check_start(&shutdown).await {
            return Ok(result?);
        }
        let parts = WorkerParts {
            dead_letters: self.dead_letters.clone(),
            expectations: self.expectations,
            in_order: self.in_order,
            worker: Some(Arc::clone(&self.worker)),
            samples: Some(self.samples.clone()),
        };
        let health = self.worker.health().clone();
        let (source, consumer) =
            AmqpConsumer::start_with(&self.config, health, Arc::clone(&self.publisher), parts);
        self.worker.run_member(source, consumer, shutdown).await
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

    /// Returns what a job queue needs to follow this worker. It is not public API.
    ///
    /// # Errors
    /// Returns why the worker can't be followed.
    #[doc(hidden)]
    pub fn followed(&self) -> Result<Followed, &'static str> {
        if let Some(obstacle) = declared_obstacle(&self.config) {
            return Err(obstacle);
        }
        Followed::new(&self.worker, self.samples.clone())
    }
}

/// Builds an [`AmqpWorker`].
///
/// The default scope is the queue. ID sources see the property `message_id` as the header `message-id`.
///
/// By default, messages are processed in no particular order ([`Lanes::None`]), because a queue with several
/// consumers has no order to preserve. With `order_by_key` or `strict_partition_order`, one replica reads at a time.
///
/// If you pass your own `WorkerConfig`, set its `lanes`, because its default is [`Lanes::Partition`].
pub type AmqpWorkerBuilder = WorkerBuilder<AmqpConfig>;

impl Adapter for AmqpConfig {
    type Letters = DeadLetterQueue;
    type Worker = AmqpWorker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        self.queue()
    }

    /// The consumer detects other replicas, so a single replica on an embedded store needs no warning.
    fn has_broker(&self) -> bool {
        false
    }

    fn join(
        mut self,
        chosen: Chosen<DeadLetterQueue>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<AmqpWorker, InvalidSetting> {
        if matches!(self.order_key, crate::OrderKey::Header(_)) && einmal::__private::orders_by_field(&chosen)
        {
            let problem = "can't be combined with `order_by_header`, because a message has one ordering key: remove one of them";
            return Err(InvalidSetting::new("order_by_field", problem));
        }
        let limits = &mut self.limits;
        let prefetch = fit_to_batches(&chosen, "prefetch", limits.prefetch.into(), limits.is_prefetch_set);
        limits.prefetch = u16::try_from(prefetch).unwrap_or(u16::MAX);
        if matches!(self.order_key, crate::OrderKey::Header(_))
            && chosen.worker.lanes == Lanes::Key
            && batch_needs(&chosen).is_some_and(|batch| !batch.is_per_partition)
        {
            tracing::warn!(
                queue = self.queue(),
                "each batch has the messages of only one key: to fill batches from several, call `order_by_key()` \
                 after `order_by_header`"
            );
        }
        let Chosen { mut settings, policy, letters: dead_letters, worker: worker_config, .. } = chosen;
        let policy = self.fit_time_limit(policy)?;
        settings = settings.policy(policy);
        let queue = self.queue().to_owned();
        if matches!(self.order_key, crate::OrderKey::Header(_)) && worker_config.lanes == Lanes::Key {
            einmal::__private::ask_for_order(&mut settings);
        }
        if self.order_key == crate::OrderKey::RoutingKey {
            einmal::__private::ignore_ordering_key(&mut settings, &queue);
        } else if settings.id_sources().missing() == einmal::MissingIdPolicy::Content {
            let problem = "by content can't be combined with ordering by a header, because equal messages with different \
                           routing keys would be duplicates: use `id_from_fields`, or order by the routing key";
            return Err(InvalidSetting::new("identify", problem));
        }
        einmal::__private::warn_if_offsets_are_needed(&settings, "RabbitMQ");
        self.keeps_delivery_ids = settings.id_sources().missing() == einmal::MissingIdPolicy::AtLeastOnce;
        settings = settings.consuming(move |source| source == queue).sending_replies(self.replies);
        let publisher = Arc::new(Publisher::new(Broker::new(&self)));
        let in_order = worker_config.lanes != Lanes::None;
        if let Some(queue) = &dead_letters {
            queue.check(self.queue())?;
            settings = settings.dead_letters(AmqpDeadLetters::with_publisher(
                Arc::clone(&publisher),
                &self,
                queue.clone(),
            ));
        }
        let worker = Arc::new(worker(settings.originals(to_stored, from_stored))?);
        await_broker(worker.health(), self.queue());
        let policy = if self.replies { policy } else { worker.policy_at_broker() };
        let expectations = Some(Expectations::from_policy(&policy));
        let samples = ReaderSamples::new(&worker, Arc::clone(&self.queue), &queue_identity(&self));
        Ok(AmqpWorker { config: self, worker, publisher, dead_letters, expectations, in_order, samples })
    }
}
