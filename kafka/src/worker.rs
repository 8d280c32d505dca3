//! Joins a member of a consumer group to Einmal's worker.

use std::sync::Arc;

use einmal::worker::{
    Adapter, Chosen, HealthCell, Limits, Summary, Worker, WorkerBuilder, WorkerConfig, WorkerError,
};
use einmal::{InvalidSetting, Settings};
use tokio_util::sync::CancellationToken;

use crate::client::consumer::KafkaConsumer;
use crate::client::rotation::PasswordRotation;
use crate::client::topics::Expectations;
use crate::config::KafkaConfig;
use crate::dead_letter::{DeadLetterTopic, KafkaDeadLetters};
use crate::error::KafkaError;

/// Why a [`KafkaWorker`] can't be built.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KafkaBuildError {
    /// A setting is out of its bounds, or contradicts another.
    #[error(transparent)]
    Setting(#[from] InvalidSetting),
    /// The producer of dead letters can't be made.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
}

/// Why a [`KafkaWorker`] stopped by itself.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KafkaWorkerError {
    /// The consumer could not start or could not go on, or did not close.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
    /// The worker could not go on.
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

/// Consumes topics, and runs a handler once for each message id.
#[derive(Debug)]
pub struct KafkaWorker {
    config: KafkaConfig,
    worker: Arc<Worker>,
    expected: Expectations,
    limits: Limits,
}

impl KafkaWorker {
    /// Begins with the settings of the consumer.
    pub fn builder(config: KafkaConfig) -> KafkaWorkerBuilder {
        KafkaWorkerBuilder::new(config, WorkerConfig::default())
    }

    /// Joins the group and works until `shutdown` is cancelled, which gives what runs the time to end, commits
    /// and leaves the group. A worker runs once.
    ///
    /// The settings of its topics are read in the background, and a warning logged of each that keeps messages
    /// for longer than the policy's retention, and of a topic for dead letters that is not there.
    ///
    /// # Errors
    /// When the consumer can't start, when it or the store has failed for good, or when the consumer did not
    /// close in time. Nothing that is not settled is lost.
    ///
    /// # Cancel safety
    /// Dropping the future stops all handlers, and the consumer leaves its group in the background; claims are
    /// not given back. Cancel `shutdown` instead.
    pub async fn run(&self, shutdown: CancellationToken) -> Result<Summary, KafkaWorkerError> {
        let health = self.worker.health().clone();
        let worker_settings = (self.expected.clone(), self.limits);
        if let Some(password) = self.config.password.clone() {
            let (config, worker) = (self.config.clone(), Arc::clone(&self.worker));
            let (sources, members) = PasswordRotation { config, password, worker, worker_settings }.start();
            return self.worker.run_member(sources, members, shutdown).await;
        }
        let (source, consumer) = KafkaConsumer::start_for_worker(&self.config, health.clone(), Some(worker_settings))
            .inspect_err(|error| health.fatal(error.to_string()))?;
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

/// Builds a [`KafkaWorker`]. Its scope is the consumer group, unless you set another; and the topics of its dead
/// letters are not consumed when a pattern finds them. Without any, what is given up stops its partition's offset,
/// unless the store [keeps it](WorkerBuilder::keep_letters).
pub type KafkaWorkerBuilder = WorkerBuilder<KafkaConfig>;

impl Adapter for KafkaConfig {
    type Letters = DeadLetterTopic;
    type Worker = KafkaWorker;
    type Error = KafkaBuildError;

    fn scope(&self) -> &str {
        self.group()
    }

    fn join(
        mut self,
        chosen: Chosen<DeadLetterTopic>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<KafkaWorker, KafkaBuildError> {
        let Chosen { mut settings, policy, letters: dead_letters, worker: WorkerConfig { limits, .. }, .. } = chosen;
        self.check_max_run(policy.max_run())?;
        if let Some(topic) = &dead_letters {
            topic.check(self.topics())?;
            let published = KafkaDeadLetters::with_password(&self.client, self.password.clone(), topic.clone())?;
            settings = settings.dead_letters(published.consuming(self.topics()));
        }
        let worker = Arc::new(worker(settings)?);
        if let Some(pattern) = dead_letters.as_ref().and_then(|dead_letters| dead_letters.blacklist_pattern(self.topics())) {
            self.blacklist(&pattern);
        }
        let expected = Expectations { outcome_retention: policy.rules().retention, dead_letters };
        Ok(KafkaWorker { config: self, worker, expected, limits })
    }
}
