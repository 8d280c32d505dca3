//! Sends dead letters to a queue.

use async_trait::async_trait;
use einmal::{DeadLetter, DeadLetterError, DeadLetters, Delivery, Header, InvalidSetting};
use tokio::sync::Mutex;

use crate::client::error::{ErrorKind, SqsError, with_timeout};
use crate::client::queue::{FIFO_SUFFIX, Queue};
use crate::config::SqsConfig;
use crate::message::encoding::encode;
use crate::message::{DEDUPLICATION_ID, KEY, MESSAGE_ID, SOURCE_ARN, TRACE_HEADER, header, header_text};

const SUFFIX: &str = "-dead-letter";
const SOURCE_QUEUE: &str = "einmal-queue";

/// The queue that a worker sends its dead letters to. It must exist.
///
/// ```
/// use einmal_sqs::{DeadLetterQueue, SqsWorkerBuilder};
///
/// fn with_shared_queue(builder: SqsWorkerBuilder) -> SqsWorkerBuilder {
///     builder.dead_letters(Some(DeadLetterQueue::Named("failures".to_owned())))
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeadLetterQueue {
    /// The target of the queue's redrive policy. Without one, it is `orders-dead-letter` for the queue `orders`, and
    /// `orders-dead-letter.fifo` for `orders.fifo`. This is the default.
    #[default]
    Automatic,
    /// The queue with this name or URL.
    Named(String),
}

impl DeadLetterQueue {
    pub(crate) fn validate(&self, source: &Queue) -> Result<(), InvalidSetting> {
        let Self::Named(name) = self else { return Ok(()) };
        let queue = Queue::new(source.client.clone(), name);
        if queue.name == source.name {
            return Err(InvalidSetting::new("dead_letters", "must not have the name of the consumed queue"));
        }
        queue.validate("dead_letters")
    }

    pub(crate) async fn resolve(&self, source: &Queue) -> Result<Queue, SqsError> {
        if let Self::Named(name) = self {
            return Ok(Queue::new(source.client.clone(), name));
        }
        let policy = source.attributes().await?.and_then(|all| all.redrive_policy());
        let (base, fifo) = split_name(&source.name);
        source.sibling(&policy.map_or_else(|| format!("{base}{SUFFIX}{fifo}"), |(target, _)| target)).await
    }
}

/// Sends dead letters to a [`DeadLetterQueue`]. A worker creates its own, so you need this only in your own loop.
///
/// A dead letter has the payload and headers that the handler saw. Because SQS allows only ten attributes,
/// [Einmal's headers](DeadLetter::headers) are packed into the attribute `einmal-headers`. A dead letter that
/// is then too large goes to the store instead.
///
/// ```
/// use einmal::{InvalidSetting, Settings};
/// use einmal_sqs::{DeadLetterQueue, SqsConfig, SqsDeadLetters};
///
/// fn with_dead_letters(settings: Settings, config: &SqsConfig) -> Result<Settings, InvalidSetting> {
///     Ok(settings.dead_letters(SqsDeadLetters::new(config, DeadLetterQueue::Automatic)?))
/// }
/// ```
#[derive(Debug)]
pub struct SqsDeadLetters {
    source: Queue,
    target: DeadLetterQueue,
    /// A failure clears this, so that a corrected redrive policy takes effect without a restart.
    resolved: Mutex<Option<Queue>>,
}

impl SqsDeadLetters {
    /// Creates the destination for the dead letters of the queue in `config`.
    ///
    /// # Errors
    /// Fails if the name of `target` is invalid, or is that of the consumed queue.
    pub fn new(config: &SqsConfig, target: DeadLetterQueue) -> Result<Self, InvalidSetting> {
        target.validate(&config.queue)?;
        Ok(Self { source: config.queue.clone(), target, resolved: Mutex::default() })
    }

    async fn send(&self, dead_letter: &DeadLetter) -> Result<(), SqsError> {
        let queue = match &mut *self.resolved.lock().await {
            Some(queue) => queue.clone(),
            empty => empty.insert(self.target.resolve(&self.source).await?).clone(),
        };
        let DeadLetter { id, delivery, last_at, .. } = dead_letter;
        let is_current = |(name, _): &&Header| !name.starts_with(DeadLetter::HEADER_PREFIX);
        let is_added =
            |(name, _): &Header| [MESSAGE_ID, DEDUPLICATION_ID, SOURCE_ARN, TRACE_HEADER].contains(&&**name);
        let (mut added, own): (Vec<_>, Vec<_>) =
            delivery.headers().iter().filter(is_current).cloned().partition(is_added);
        added.extend(dead_letter.headers().into_iter().map(|(name, value)| header(name, value)));
        added.extend(delivery.key().map(|key| header(KEY, key.clone())));

        let group = queue.is_fifo().then(|| delivery.key().map_or(id.as_bytes(), AsRef::as_ref));
        // A FIFO queue silently drops a repeated deduplication ID. The dead letter's ID alone would repeat for equal
        // payloads without a message ID, and when such a message fails again after a redrive.
        let unique =
            format!("{id}-{}-{}", header_text(delivery, MESSAGE_ID).unwrap_or_default(), last_at.as_micros());
        let result =
            queue.send(encode(delivery.payload(), own, added, delivery.original()), group, &unique).await;
        if result.is_err() {
            *self.resolved.lock().await = None;
        }
        result
    }
}

#[async_trait]
impl DeadLetters for SqsDeadLetters {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        with_timeout(self.send(&dead_letter)).await.map_err(|error| match error.kind {
            ErrorKind::InvalidMessage => DeadLetterError::too_large(error.message),
            _ => DeadLetterError::new(error.message),
        })
    }
}

/// Adds the source queue to a dead letter that lacks Einmal's headers, because its message ID may contain that name.
pub(crate) fn with_source_queue(delivery: Delivery) -> Delivery {
    let (base, fifo) = split_name(delivery.position().source());
    let source = header_text(&delivery, SOURCE_ARN)
        .and_then(|arn| arn.rsplit(':').next().map(str::to_owned))
        .or_else(|| Some(format!("{}{fifo}", base.strip_suffix(SUFFIX)?)))
        .filter(|_| header_text(&delivery, SOURCE_QUEUE).is_none());
    let headers =
        delivery.headers().iter().cloned().chain(source.map(|name| header(SOURCE_QUEUE, name))).collect();
    delivery.with_headers(headers)
}

/// Splits a queue's name before its `.fifo`, if it has one.
fn split_name(name: &str) -> (&str, &str) {
    name.strip_suffix(FIFO_SUFFIX).map_or((name, ""), |base| (base, FIFO_SUFFIX))
}
