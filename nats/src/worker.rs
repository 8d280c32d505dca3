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
///
/// # Deadlines and retries
/// The messages of a crashed worker wait for `AckWait`, and those that it had claimed also wait for the policy's
/// `lease`. If the worker loses a message's lease in the store, it neither extends nor returns that delivery, so the
/// message is redelivered after `AckWait`. While the stream has no leader, the worker can't extend deadlines, so its
/// messages may return as duplicates.
///
/// If a failed message stays at the broker, retries within the policy's `max_wait`, and all retries of ordered messages,
/// wait in the worker. A longer wait is a delayed `Nak`, which uses one delivery.
///
/// A worker that keeps order first collects the consumer's unacknowledged messages, as many as its `limits` allow, and
/// sorts them. It waits at most one `AckWait` for them.
///
/// # `MaxDeliver`
/// With a limit, the worker backs up a redelivered message among the store's dead letters on each of its last two
/// deliveries, and removes the backup when it acknowledges the message. If the server gives up first, the backup
/// stays, and workers report the health issue `dropped messages`. Redrive the dead letters with the reason `foreign`.
/// Each runs once, but not in order. A message has no backup only if each of those deliveries was lost on its way, or
/// ended before the store could save it. A starting worker therefore fetches nothing until its store is available.
///
/// # Discarded messages
/// A stream's limits, its `MaxAge` and a purge also remove unread messages. The worker looks for that when it starts
/// and every five seconds, even while it is paused. It logs an error, adds to `einmal_pull_discarded_total`, and
/// reports the health issue `discarded` for 15 minutes. It saves the consumer's counters in the store, so it also
/// notices a purge while no worker was running.
///
/// The count is a lower bound, because NATS does not record what it has removed:
///
/// - A message that was delivered, and is removed while it waits for a redelivery, looks acknowledged.
/// - A message that was removed from the middle of the stream before the first worker started may be older than the
///   consumer, and does not count.
/// - With a filter that excludes some of the stream's subjects, a message counts only if a worker has seen it in the
///   backlog. Other removals ahead of the backlog are only logged, at the info level. If the stream is full of this
///   consumer's unread messages, the health issue reports them as probable.
///
/// A crashed server can forget its last acknowledgements, so with work-queue or interest retention, a report after a
/// crash can be false.
///
/// # Skipped messages
/// After a power loss, a consumer's position can be past the end of its stream, so that it skips new messages. The worker
/// checks that on each new connection before it fetches, and every five seconds. If it declares its consumer and has a
/// durable store, one replica recreates the consumer with the same settings, starting nine tenths of the retention ago.
/// The messages that were handled since then are duplicates.
///
/// In any other case, and on a stream with interest retention, which would delete the unread messages, the worker stops.
/// The store records the gap, so the worker stays stopped until you have recreated the consumer.
///
/// # Replaced consumers
/// If the consumer was replaced, the worker does not acknowledge its earlier deliveries, because their sequence
/// numbers could now belong to other messages. It can take a second to notice, so wait that long between deleting a
/// stream and recreating it. NATS 2.9 makes a consumer look replaced at its first restart, so the messages in flight
/// return as duplicates after `AckWait`.
///
/// # Delete markers, schedules and malformed messages
/// The worker acknowledges the server's delete markers without running the handler, unless an ID source such as
/// `stream-position` gives them an ID. If the stream allows schedules, filter on their target subjects, or else each
/// schedule runs immediately. The server removes `Nats-Msg-Id` from a scheduled message, so it needs another ID.
///
/// The client library disconnects when it receives a malformed header or subject. The worker then reads that message
/// directly from the stream, logs a warning and processes it. The rest of its batch arrives after `AckWait`.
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
        let mut settings = chosen.settings;
        let dead_letters = chosen.letters.map(|to| to.subject(&self));
        let prefix = format!("{}.", self.stream);
        settings = settings.consuming(move |source| source.starts_with(&prefix));
        einmal::__private::ignore_ordering_key(&mut settings, &self.stream);
        settings = settings.reading_log(NatsLog(self.clone()));
        einmal::__private::warn_if_offsets_are_needed(&settings, "NATS");
        // The source skips the server's delete markers, unless they have an ID of their own.
        let identify = settings.id_sources().clone().or(einmal::MissingIdPolicy::DeadLetter);
        let mut source = Source::new(self, dead_letters.clone(), Some(chosen.policy), identify);
        if let Some(subject) = dead_letters {
            subject::check("dead_letters", &subject)?;
            settings = settings.dead_letters(Publisher { connector: Arc::clone(&source.connector), subject });
        }
        let worker = worker(settings)?;
        source.deployment = einmal::__private::Deployment::new(&worker);
        Ok(NatsWorker::new(worker, Arc::new(source)))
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
/// The original subjects and headers are restored. If an import was interrupted, run it again after 30 seconds.
/// Imported dead letters stay in the stream until its limits remove them, and a declared stream has no limits.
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
