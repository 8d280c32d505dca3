//! Connects a consumer to Einmal's worker, and to its collector of dead letters.

use std::sync::Arc;

use einmal::worker::pull::{PullAdapter, PullCollector, PullError, PullWorker};
use einmal::worker::{Adapter, Chosen, Worker, WorkerBuilder};
use einmal::{Identify, InvalidSetting, Settings};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::client::{Connector, Error};
use crate::dead_letter::Publisher;
use crate::progress::NatsLog;
use crate::source::Source;
use crate::{DeadLetterSubject, NatsConfig, NatsConnection, subject};

/// Reads a durable pull consumer, and runs a handler once for each message ID. See the [example](crate).
pub type NatsWorker = PullWorker<NatsConfig>;

/// Builds a [`NatsWorker`]. The default scope is `<stream>.<consumer>`, and messages run in no particular order. A
/// delivery's key is its subject, so [`Lanes::Key`](einmal::worker::Lanes::Key) orders by subject within one worker.
pub type NatsWorkerBuilder = WorkerBuilder<NatsConfig>;

impl PullAdapter for NatsConfig {}

impl Adapter for NatsConfig {
    type Letters = DeadLetterSubject;
    type Worker = NatsWorker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        &self.queue
    }

    fn join(
        self,
        chosen: Chosen<DeadLetterSubject>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<NatsWorker, InvalidSetting> {
        let (mut settings, dead_letters) = (chosen.settings, chosen.letters.map(|to| to.subject(&self)));
        let prefix = format!("{}.", self.stream);
        settings = settings.consuming(move |source| source.starts_with(&prefix));
        settings = settings.reading_log(NatsLog(self.clone()));
        let source =
            Source::new(self, dead_letters.clone(), Some(chosen.policy), settings.id_sources().clone());
        if let Some(subject) = dead_letters {
            subject::check("dead_letters", &subject)?;
            settings = settings.dead_letters(Publisher { connector: Arc::clone(&source.connector), subject });
        }
        Ok(NatsWorker::new(worker(settings)?, Arc::new(source)))
    }
}

/// Opens a collector that imports the dead letters of `subject` into the store, from where they can be redriven.
/// Collecting creates a durable consumer `einmal-collect-…`, which remembers the dead letters that were imported.
///
/// ```
/// # async fn example(operator: einmal::operator::Operator) -> anyhow::Result<()> {
/// let collector = einmal_nats::collector("nats://localhost", "dead-letter.orders.billing").await?;
/// collector.collect(&operator, None, |error| eprintln!("{error}")).await?;
/// # Ok(()) }
/// ```
///
/// # Errors
/// Fails if a setting is invalid, the server is unavailable or denies access, or no stream stores the subject.
pub async fn collector(nats: impl Into<NatsConnection>, subject: &str) -> Result<PullCollector, PullError> {
    let nats = subject::check("subject", subject).and_then(|()| nats.into().checked())?;
    let failed = |error| match error {
        Error::Unavailable(message) => PullError::unavailable(message),
        error => PullError::fatal(error.to_string()),
    };
    let session = Connector::new(nats.clone()).session().await.map_err(failed)?;
    let missing = || PullError::fatal(format!("no stream stores {subject:?}"));
    let stream = session.stream_for(subject).await.map_err(failed)?.ok_or_else(missing)?;
    let encoded = utf8_percent_encode(subject, NON_ALPHANUMERIC);
    let name = format!("einmal-collect-{encoded}").replace("%2D", "-").replace('%', "_");
    let config = NatsConfig::builder(nats, stream, name).declare().filter(subject).build()?;
    let count = session.unacknowledged(&config, subject).await.map_err(failed)?;
    Ok(PullCollector::new(Arc::new(Source::new(config, None, None, Identify::default())), count))
}
