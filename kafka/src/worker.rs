//! [`KafkaWorker`], which connects a Kafka consumer to Einmal's worker.

use std::sync::Arc;

use einmal::__private::{Deployment, Followed, Rewind, batch_needs, fit_to_batches};
use einmal::worker::{
    Adapter, Chosen, HealthCell, Summary, Worker, WorkerBuilder, WorkerConfig, WorkerError,
};
use einmal::{InvalidSetting, Settings};
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::client::consumer::{KafkaConsumer, WorkerLink};
use crate::client::follow::KafkaSampler;
use crate::client::health::await_broker;
use crate::client::progress::KafkaLog;
use crate::client::rotation::PasswordRotation;
use crate::client::topics::Expectations;
use crate::config::KafkaConfig;
use crate::dead_letter::{DeadLetterTopic, KafkaDeadLetters};
use crate::error::KafkaError;

/// The reason why a [`KafkaWorker`] or a [`KafkaDestination`](crate::KafkaDestination) can't be built.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KafkaBuildError {
    /// A setting is out of range, or contradicts another.
    #[error(transparent)]
    Setting(#[from] InvalidSetting),
    /// The producer can't be created.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
}

/// The error with which a [`KafkaWorker`] stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KafkaWorkerError {
    /// The consumer could not start, failed permanently, or did not close in time.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
    /// The worker failed permanently.
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

/// Consumes topics, and runs a handler once for each message ID.
///
/// ```no_run
/// use einmal::SledStore;
/// use einmal_kafka::{KafkaConfig, KafkaWorker};
/// use tokio_util::sync::CancellationToken;
///
/// # async fn handle(_: einmal::Context) -> Result<(), einmal::Failure> { Ok(()) }
/// async fn consume(config: KafkaConfig, store: SledStore, shutdown: CancellationToken) -> anyhow::Result<()> {
///     let worker = KafkaWorker::builder(config).order_by_key().store_dead_letters().build(store, handle)?;
///     worker.run(shutdown).await?;
///     Ok(())
/// }
/// ```
///
/// # Recreated topics
/// Each commit has the IDs of the cluster and the topic as its metadata. The worker ignores an offset that belongs to
/// a deleted topic, and reads the new topic from its start. With `auto.offset.reset=error`, it reports the partition
/// instead. Offsets that a tool has set or a mirror has copied remain valid.
///
/// A durable store records the topics for which the group has had an offset. If such a topic has no offset on any
/// partition, the worker logs one warning. A partition without an offset waits at most five seconds for this check.
///
/// # Lost writes
/// The metadata also says where the partition may be reread from. If a handler takes a transaction on PostgreSQL, the
/// worker rereads what a failover may have lost. Any other worker reports a store that lacks its last saved position.
/// Both stop if the store has lost more than ten to twenty minutes of work, or is an embedded one.
///
/// # Lag
/// A second client reads the end offsets every 5 s, which needs one more connection to each leader. With
/// `read_committed`, the lag is measured up to the first open transaction.
///
/// Partitions that no running consumer owns are not measured. An idle consumer reports zero, although other tools can
/// show a lag when the log ends with transaction markers or aborted records.
///
/// # Stuck partitions
/// When a quarter of the worker's capacity is in use, messages that wait for a second or longer are *offloaded*: the
/// consumer drops their content, and fetches it again when they can run, which can take a second or two. An offloaded
/// message stays unsettled, keeps its place in the order, and still counts towards the lag and `stalled_after`.
///
/// Each offloaded message keeps a small record in memory. With the default limits, once 16,384 are offloaded, a
/// partition pauses at 256 unsettled messages. If retention or compaction deletes an offloaded message, the consumer
/// logs a warning and continues with the next one.
///
/// # Deleted messages
/// When retention deletes messages that the group has not read, even in a paused partition, the consumer reports a
/// health issue for 15 minutes. A single deleted offset causes only a warning, because it can be a transaction marker.
/// The consumer cannot notice unread messages that compaction has removed.
///
/// # Other versions of librdkafka
/// If you link a librdkafka whose log lines Einmal does not recognize, the consumer reports a health issue.
///
/// # Detecting failures
///
/// The health issue `kafka group` appears once the consumer has been outside its group for `session.timeout.ms` plus
/// five seconds, or 50 seconds at most. After a lost `JoinGroup` response, the consumer rejoins by itself.
///
/// The consumer also rejoins, with a new client, if for 35 seconds it has not fetched an available partition, has not
/// completed a revocation, or has had no broker's address. That time doubles, up to ten minutes, while the new clients
/// stall too.
///
/// A process that freezes for `session.timeout.ms` loses its partitions, and handlers that do not finish within the
/// rebalance's `drain` run again. A hanging broker can go unreported until `socket.timeout.ms` (60 seconds).
#[derive(Debug)]
pub struct KafkaWorker {
    config: KafkaConfig,
    worker: Arc<Worker>,
    link: WorkerLink,
}

impl KafkaWorker {
    /// Returns a builder for a worker with these consumer settings.
    pub fn builder(config: KafkaConfig) -> KafkaWorkerBuilder {
        KafkaWorkerBuilder::new(config, WorkerConfig::default())
    }

    /// Joins the group and processes messages until `shutdown` is cancelled. It then lets running handlers finish,
    /// commits, and leaves the group. A worker can run only once.
    ///
    /// The topics' settings are checked in the background. A warning is logged for each topic that retains messages
    /// for longer than the worker's policy retains outcomes, and for each dead-letter topic that is missing, is
    /// compacted or has too low a size limit.
    ///
    /// # Errors
    /// Fails if the consumer can't start, if the consumer or the store fails permanently, or if the consumer does not
    /// close in time. No unsettled message is lost.
    ///
    /// # Cancel safety
    /// Dropping the future stops all handlers without releasing their claims, and the consumer leaves its group in
    /// the background. Cancel `shutdown` instead.
    pub async fn run(&self, shutdown: CancellationToken) -> Result<Summary, KafkaWorkerError> {
        self.run_boxed(shutdown).await
    }

    /// Boxes the future so that it is compiled once in this crate, instead of in every crate that awaits it.
    fn run_boxed(&self, shutdown: CancellationToken) -> BoxFuture<'_, Result<Summary, KafkaWorkerError>> {
        Box::pin(self.work(shutdown))
    }

    async fn work(&self, shutdown: CancellationToken) -> Result<Summary, KafkaWorkerError> {
        if let Some(result) = self.worker.check_start(&shutdown).await {
            return Ok(result?);
        }
        let health = self.worker.health().clone();
        let link = self.link.clone();
        if let Some(password) = self.config.password.clone() {
            let config = self.config.clone();
            let worker = Arc::clone(&self.worker);
            let (source, member) = PasswordRotation { config, password, worker, link }.start();
            return self.worker.run_member(source, member, shutdown).await;
        }
        let (source, consumer) = KafkaConsumer::start_for_worker(&self.config, health.clone(), Some(link))
            .inspect_err(|error| health.fatal(error.to_string()))?;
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

    /// Returns what a job queue needs to follow this consumer. It creates no client.
    ///
    /// # Errors
    /// Returns the reason why the consumer can't be followed.
    #[doc(hidden)]
    pub fn __private_followed(&self) -> Result<Followed, &'static str> {
        Followed::new(&self.worker, KafkaSampler::new(&self.config)?)
    }
}

/// Builds a [`KafkaWorker`].
///
/// The default scope is the consumer group. Dead-letter topics are not consumed, even if a pattern matches them.
/// Without a dead-letter topic, a message that fails permanently blocks its partition's offset, unless [the store
/// retains dead letters](WorkerBuilder::store_dead_letters).
pub type KafkaWorkerBuilder = WorkerBuilder<KafkaConfig>;

impl Adapter for KafkaConfig {
    type Letters = DeadLetterTopic;
    type Worker = KafkaWorker;
    type Error = KafkaBuildError;

    fn scope(&self) -> &str {
        self.group()
    }

    /// The consumer detects other replicas, so a single replica on an embedded store needs no warning.
    fn has_broker(&self) -> bool {
        false
    }

    fn __private_has_partition_quotas(&self) -> bool {
        true
    }

    fn join(
        mut self,
        chosen: Chosen<DeadLetterTopic>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<KafkaWorker, KafkaBuildError> {
        let limits = &mut self.limits;
        limits.max_span = fit_to_batches(&chosen, "max_span", limits.max_span, limits.is_span_set);
        limits.batch = batch_needs(&chosen);
        let Chosen { mut settings, policy, letters: dead_letters, worker: worker_config, .. } = chosen;
        let policy = self.fit_time_limit(policy)?;
        settings = settings.policy(policy);
        let topics = self.topics.clone();
        // Only librdkafka can tell which topics a pattern selects.
        if !topics.iter().any(|topic| topic.starts_with('^')) {
            settings = settings.consuming(move |source| topics.iter().any(|topic| topic == source));
        }
        if let Some(topic) = &dead_letters {
            topic.check(self.topics())?;
            let publisher = KafkaDeadLetters::with_credentials(
                &self.client,
                self.password.clone(),
                self.tokens.clone(),
                topic.clone(),
            )?;
            settings = settings.dead_letters(publisher.with_subscription(self.topics()));
        }
        let worker = Arc::new(worker(settings.reading_log(KafkaLog(self.clone())))?);
        if let Some(pattern) =
            dead_letters.as_ref().and_then(|dead_letters| dead_letters.blacklist_pattern(self.topics()))
        {
            self.blacklist(&pattern);
        }
        await_broker(worker.health());
        let expectations = Expectations { outcome_retention: policy.rules().retention, dead_letters };
        // This can't wait for the start, because a job worker that follows this one may start first.
        let rewind = Rewind::new(&worker);
        let deployment = Arc::new(Deployment::new(&worker));
        let link = WorkerLink { expectations, config: worker_config, deployment, rewind };
        Ok(KafkaWorker { config: self, worker, link })
    }
}
