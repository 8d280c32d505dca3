//! [`MqttWorker`], which runs a subscription together with the job worker for its stored messages.

use std::pin::Pin;
use std::time::Duration;

use einmal::__private::IssueKind;
use einmal::jobs::{JobIntake, JobLetters, Jobs};
use einmal::worker::{
    Adapter, Chosen, HealthCell, Summary, Worker, WorkerBuilder, WorkerConfig, WorkerError,
};
use einmal::{InvalidSetting, Settings};
use tokio::sync::mpsc::unbounded_channel;
use tokio_util::sync::CancellationToken;

use crate::subscriber::Subscriber;
use crate::{MqttConfig, backlog};

const TRIM_INTERVAL: Duration = Duration::from_secs(2);

/// Stores each message, acknowledges it, and then runs a handler once for its ID. See the [example](crate).
///
/// The messages of a topic run in order. They wait in the job queue `mqtt:<scope>`, as do their dead letters.
#[derive(Debug)]
#[must_use = "messages are received only while `run` is awaited"]
pub struct MqttWorker {
    config: MqttConfig,
    intake: JobIntake,
}

/// Builds an [`MqttWorker`]. As for jobs, `lanes` is refused, and `mode` has no effect.
pub type MqttWorkerBuilder = WorkerBuilder<MqttConfig>;

impl Adapter for MqttConfig {
    type Letters = JobLetters;
    type Worker = MqttWorker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        &self.name
    }

    /// A session belongs to one process, so an embedded store needs no warning.
    fn has_broker(&self) -> bool {
        false
    }

    fn join(
        self,
        mut chosen: Chosen<JobLetters>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<MqttWorker, InvalidSetting> {
        einmal::__private::warn_if_offsets_are_needed(&chosen.settings, "MQTT");
        if self.max_dead_letters.is_some() {
            einmal::__private::discard_dead_letters(&mut chosen.settings);
        }
        let intake = JobIntake::join("mqtt:", self.bound, chosen, worker)?;
        einmal::__private::warn_if_store_is_too_small(&intake, self.session.payload_limits.handled);
        if self.max_dead_letters.is_some() {
            einmal::__private::declare_unattended(&intake);
        }
        let reason = format!("connecting to the MQTT broker {}", self.connection.address());
        intake.worker().health().issue(IssueKind::MqttBroker).fail_readiness(reason);
        Ok(MqttWorker { config: self, intake })
    }
}

impl MqttWorker {
    /// Returns a builder.
    pub fn builder(config: MqttConfig) -> MqttWorkerBuilder {
        WorkerBuilder::new(config, WorkerConfig::default())
    }

    /// Returns the worker's health. It is ready only while it is subscribed.
    #[must_use]
    pub fn health(&self) -> &HealthCell {
        self.intake.worker().health()
    }

    /// Returns the counts of messages by result so far. Those that still wait in the store are not included.
    #[must_use]
    pub fn summary(&self) -> Summary {
        self.intake.worker().summary()
    }

    /// Returns the queue, which gives access to each message's status and to the dead letters.
    #[must_use]
    pub const fn jobs(&self) -> &Jobs {
        self.intake.worker().jobs()
    }

    /// Runs until `shutdown` is cancelled, and reconnects as needed. Call this only once.
    ///
    /// # Errors
    /// When the store has failed permanently, or a message has no ID under [`einmal::MissingIdPolicy::Fail`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the broker redelivers the messages with QoS 1 that were not stored.
    pub async fn run(&self, shutdown: CancellationToken) -> Result<Summary, WorkerError> {
        self.run_boxed(shutdown).await
    }

    /// Boxes the future so that it is compiled once in this crate, instead of in every crate that awaits it.
    fn run_boxed(
        &self,
        shutdown: CancellationToken,
    ) -> Pin<Box<dyn Future<Output = Result<Summary, WorkerError>> + Send + '_>> {
        Box::pin(self.work(shutdown))
    }

    async fn work(&self, shutdown: CancellationToken) -> Result<Summary, WorkerError> {
        let stop = shutdown.child_token();
        let (sender, receiver) = unbounded_channel();
        let subscribing = async {
            let history = stop.run_until_cancelled(self.intake.has_history()).await;
            Subscriber::new(&self.config, self.health(), sender, matches!(history, Some(Ok(true))))
                .run(&stop)
                .await;
        };
        let receiving = async {
            let _stop = stop.drop_guard_ref();
            tokio::select! {
                biased;
                () = subscribing => Ok(()),
                () = self.trim_dead_letters() => Ok(()),
                stored = backlog::store(&self.intake, receiver) => {
                    stored.inspect_err(|error| self.health().fatal(error.to_string()))
                }
            }
        };
        let working = async {
            let _stop = stop.drop_guard_ref();
            self.intake.worker().run(stop.clone()).await
        };
        let (received, worked) = tokio::join!(Box::pin(receiving), Box::pin(working));
        received.map_err(WorkerError::Fatal)?;
        worked.map(|_| self.summary())
    }

    /// Never returns.
    async fn trim_dead_letters(&self) {
        let Some(keep) = self.config.max_dead_letters else { return std::future::pending().await };
        let mut queues = vec![self.jobs()];
        queues.extend(einmal::__private::dead_letter_hook(&self.intake));
        loop {
            for jobs in &queues {
                // The job worker reports a failing store.
                if let Ok(discarded @ 1..) = jobs.trim_dead_letters(keep).await {
                    let queue = jobs.name();
                    tracing::warn!(queue, discarded, "discarded the dead letters above `max_dead_letters`");
                }
            }
            tokio::time::sleep(TRIM_INTERVAL).await;
        }
    }
}
