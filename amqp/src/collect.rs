//! Moves the dead letters of a queue into the store, from where operators can redrive them.
//!
//! A quorum queue drops a message that is requeued too often. So no message is taken before the store has responded,
//! and a taken message is held until it is stored.

use einmal::operator::{Collected, Operator, OperatorError, Reading};
use einmal::{Delivery, Scope};
use futures_util::{StreamExt, stream};

use crate::client::arguments::declare_passively;
use crate::client::connection::{ACCESS_REFUSED, Broker, BrokerError, NOT_FOUND};
use crate::client::consumer::BACKOFF;
use crate::client::dead_letter_reader::DeadLetterReader;
use crate::config::AmqpConfig;
use crate::error::AmqpError;
use crate::message::dead_letter;

/// The number of dead letters that are written to the store concurrently.
const STORE_CONCURRENCY: usize = 32;

/// The counts of dead letters that [`AmqpCollector::collect`] has processed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Moved {
    /// Dead letters that were stored and removed from the queue.
    pub stored: u64,
    /// Dead letters that were only acknowledged, because their messages have been completed since.
    pub known: u64,
    /// Dead letters that were counted but never arrived, because they expired or another consumer took them.
    pub missed: u64,
}

/// The reason why not all dead letters were moved. Each is in the queue, in the store, or in both.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CollectError {
    /// The broker has no such queue.
    #[error("there is no queue {0:?}")]
    NoQueue(String),
    /// The broker is unreachable or denies access.
    #[error(transparent)]
    Amqp(#[from] AmqpError),
    /// The store is unavailable, or does not support queues. No message was taken.
    #[error(transparent)]
    Store(#[from] OperatorError),
}

/// Moves dead letters from a queue into the store, up to the number that the queue had when it was
/// [opened](Self::open).
///
/// ```no_run
/// use einmal::operator::Operator;
/// use einmal_amqp::{AmqpCollector, AmqpConfig};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let store = einmal::MemoryStore::default();
/// let config = AmqpConfig::builder("amqp://localhost", "orders.dead-letter").build()?;
/// let collector = AmqpCollector::open(config).await?;
/// let moved = collector.collect(&Operator::new(store), None, |error| eprintln!("{error}")).await?;
/// println!("stored {} dead letters", moved.stored);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct AmqpCollector {
    config: AmqpConfig,
    count: u32,
    consumers: u32,
}

impl AmqpCollector {
    /// Counts the dead letters in the queue of `config`. This takes no message and declares no queue.
    ///
    /// # Errors
    /// Fails if the queue does not exist, or if the broker does not return its counts.
    pub async fn open(config: AmqpConfig) -> Result<Self, CollectError> {
        let broker = Broker::new(&config);
        let connection = broker.connect("counting").await.map_err(read_error)?;
        let counts = declare_passively(&broker, &connection, config.queue()).await;
        broker.close(connection).await;
        match counts {
            Ok(queue) => Ok(Self { config, count: queue.message_count(), consumers: queue.consumer_count() }),
            Err(error) if error.has_code(NOT_FOUND) => Err(CollectError::NoQueue(config.queue().to_owned())),
            // Without the number of consumers, a queue of live messages could be emptied by mistake.
            Err(error) if error.has_code(ACCESS_REFUSED) => Err(read_error(BrokerError::Refused(format!(
                "counting them needs read permission on the queue, and on RabbitMQ 4.2.6 and 4.3.0 also configure \
                 permission ({error})"
            )))),
            Err(error) => Err(read_error(error)),
        }
    }

    /// Returns the number of dead letters that the queue had.
    #[must_use]
    pub const fn count(&self) -> u32 {
        self.count
    }

    /// Returns the number of consumers that the queue had. A queue with consumers probably holds live messages.
    #[must_use]
    pub const fn consumers(&self) -> u32 {
        self.consumers
    }

    /// Returns the broker's address without its password.
    #[must_use]
    pub fn broker(&self) -> String {
        self.config.broker()
    }

    /// Stores the dead letters, and acknowledges each once it is stored. If the store fails during this, the write is
    /// retried forever, and each error is passed to `on_error`.
    ///
    /// `scope` is the default for dead letters that name no scope. Without it, such a dead letter gets the name of
    /// the queue that it came from, according to Einmal's or the broker's headers. Failing that, it gets this queue's
    /// name without the suffix `.dead-letter`.
    ///
    /// # Errors
    /// Fails if the store is unavailable at the start, or if the broker fails.
    ///
    /// # Cancel safety
    /// Dropping the future requeues up to one [prefetch](crate::AmqpConfigBuilder::prefetch) of dead letters, which a
    /// quorum queue counts as one return. A dead letter that was in flight can be stored twice, but still runs only
    /// once.
    pub async fn collect(
        self,
        operator: &Operator,
        scope: Option<&Scope>,
        on_error: impl Fn(&OperatorError) + Sync,
    ) -> Result<Moved, CollectError> {
        // The first call fails if the store does not support queues, and the second if it is unavailable.
        operator.collect(&[], scope, Reading::Moves).await?;
        operator.overview().await?;
        // Each dead letter is compared with the archive, which is then listed only once.
        let operator = &operator.snapshot();

        let config = &self.config;
        // Every counted dead letter is "missed" until it has been stored.
        let mut moved = Moved { stored: 0, known: 0, missed: self.count.into() };
        let mut reader = DeadLetterReader::open(&Broker::new(config)).await.map_err(read_error)?;
        while moved.missed > 0 {
            let count = u16::try_from(moved.missed).unwrap_or(u16::MAX).min(config.limits.prefetch);
            let taken = reader.take(config.queue(), count).await.map_err(read_error)?;
            if taken.is_empty() {
                break;
            }
            let on_error = &on_error;
            // Store each separately, because retrying a batch would store its successful entries twice.
            let calls = stream::iter(taken).map(|(tag, raw)| async move {
                let (dead_letter, source_scope) = dead_letter::read(raw, config.queue(), &config.order_key);
                (tag, store(operator, &[dead_letter], scope.or(source_scope.as_ref()), on_error).await)
            });
            let mut results = calls.buffer_unordered(STORE_CONCURRENCY);
            while let Some((tag, result)) = results.next().await {
                if result == Collected::NoScope {
                    let problem = "a dead letter names no scope, and the queue's name is not a valid scope";
                    return Err(read_error(BrokerError::Other(problem.to_owned())));
                }
                reader.acknowledge(tag).await.map_err(read_error)?;
                moved.stored += u64::from(result == Collected::Stored);
                moved.known += u64::from(result == Collected::Known);
                moved.missed = moved.missed.saturating_sub(1);
            }
        }
        reader.close(config.queue()).await.map_err(read_error)?;
        Ok(moved)
    }
}

/// Stores a dead letter, retrying until the store responds.
async fn store(
    operator: &Operator,
    dead_letter: &[Delivery],
    scope: Option<&Scope>,
    on_error: &impl Fn(&OperatorError),
) -> Collected {
    let mut failures = 0_u32;
    loop {
        match operator.collect_unless_completed(dead_letter, scope, Reading::Moves).await {
            Ok(results) => return results.first().copied().unwrap_or(Collected::NoScope),
            Err(error) => on_error(&error),
        }
        failures = failures.saturating_add(1);
        tokio::time::sleep(BACKOFF.delay(failures)).await;
    }
}

fn read_error(error: BrokerError) -> CollectError {
    error.into_error("the dead letters can't be read").into()
}
