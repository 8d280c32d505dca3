//! Moves the letters of a queue into the store, where operators put them back.
//!
//! A quorum queue deletes what has come back too often. So nothing is taken before the store has answered, and what is
//! taken is held until the store has it.

use einmal::operator::{Collected, Operator, OperatorError, Reading};
use einmal::{Delivery, Scope};
use futures_util::{StreamExt, stream};
use lapin::ErrorKind;
use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;

use crate::client::connection::{Broker, BrokerError};
use crate::client::consumer::BACKOFF;
use crate::client::drain::Drain;
use crate::config::{AmqpConfig, short};
use crate::error::AmqpError;
use crate::message::dead_letter;

/// So many letters are on their way to the store at once.
const STORE_CONCURRENCY: usize = 32;

/// What [`AmqpCollector::collect`] has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Moved {
    /// They are in the store, and no longer in the queue.
    pub stored: u64,
    /// They were counted, and did not come: they have expired, or another consumer has them.
    pub missed: u64,
}

/// Why not all letters were moved. Each is in the queue, in the store, or in both.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CollectError {
    /// The broker has no such queue.
    #[error("there is no queue {0:?}")]
    NoQueue(String),
    /// The broker can't be reached, or refuses.
    #[error(transparent)]
    Amqp(#[from] AmqpError),
    /// The store does not answer, or has no queue. Nothing was taken.
    #[error(transparent)]
    Store(#[from] OperatorError),
}

/// Moves the dead letters of a queue into the store: as many as it had when it was [opened](Self::open).
#[derive(Debug)]
pub struct AmqpCollector {
    config: AmqpConfig,
    count: u32,
    consumers: u32,
}

impl AmqpCollector {
    /// Counts the letters in the queue of `config`. It takes none, and makes no queue.
    ///
    /// # Errors
    /// When the queue is not there, or the broker does not tell.
    pub async fn open(config: AmqpConfig) -> Result<Self, CollectError> {
        let broker = Broker::new(&config);
        let connection = broker.connect("counting").await.map_err(failed)?;
        let counts = async {
            let channel = broker.with_timeout(connection.create_channel()).await?;
            let (queue, passive) = (short(config.queue()), QueueDeclareOptions::default().passive());
            let queue = broker.with_timeout(channel.queue_declare(queue, passive, FieldTable::default())).await?;
            broker.with_timeout(channel.close(200, "done".into())).await?;
            Ok((queue.message_count(), queue.consumer_count()))
        };
        let counts = counts.await;
        broker.close(connection).await;
        match counts {
            Ok((count, consumers)) => Ok(Self { config, count, consumers }),
            Err(error) if is_not_found(&error) => Err(CollectError::NoQueue(config.queue().to_owned())),
            Err(error) => Err(failed(error)),
        }
    }

    /// How many letters were waiting.
    #[must_use]
    pub const fn count(&self) -> u32 {
        self.count
    }

    /// How many consumers it had. A queue that has any is more likely one of live messages.
    #[must_use]
    pub const fn consumers(&self) -> u32 {
        self.consumers
    }

    /// The broker, without its password.
    #[must_use]
    pub fn broker(&self) -> String {
        self.config.address.shown(self.config.address.nodes())
    }

    /// Stores the letters, and acknowledges each when the store has it. A store that fails on the way is tried again for
    /// ever, and `on_error` is told each time.
    ///
    /// `scope` is for letters that name none. Without it such a letter belongs to the queue that it came from, as its own
    /// headers or the broker's say; or else to this queue's name without `.dead-dead_letter`.
    ///
    /// # Errors
    /// When the store does not answer at the start, or the broker fails.
    ///
    /// # Cancel safety
    /// Dropped, up to the [prefetch](crate::AmqpConfigBuilder::prefetch) of letters go back, which a quorum queue counts
    /// once. One that was on its way can be stored twice, and still runs once.
    pub async fn collect(
        self,
        operator: &Operator,
        scope: Option<&Scope>,
        on_error: impl Fn(&OperatorError) + Sync,
    ) -> Result<Moved, CollectError> {
        // The first fails where the store has no queue, the second where it is away.
        operator.collect(&[], scope, Reading::Moves).await?;
        operator.overview().await?;

        let (config, mut moved) = (&self.config, Moved { stored: 0, missed: self.count.into() });
        let mut drain = Drain::open(&Broker::new(config)).await.map_err(failed)?;
        while moved.missed > 0 {
            let count = u16::try_from(moved.missed).unwrap_or(u16::MAX).min(config.limits.prefetch);
            let taken = drain.take(config.queue(), count).await.map_err(failed)?;
            if taken.is_empty() {
                break;
            }
            let on_error = &on_error;
            // One call for each: a batch that is given again would store its good ones again.
            let calls = stream::iter(taken).map(|(tag, raw)| async move {
                let (dead_letter, own) = dead_letter::read(raw, config.queue(), &config.order_key);
                (tag, store(operator, &[dead_letter], scope.or(own.as_ref()), on_error).await)
            });
            let mut results = calls.buffer_unordered(STORE_CONCURRENCY);
            while let Some((tag, is_stored)) = results.next().await {
                if !is_stored {
                    let problem = "a letter names no scope, and the queue's name can't be one";
                    return Err(failed(BrokerError::Other(problem.to_owned())));
                }
                drain.acknowledge(tag).await.map_err(failed)?;
                moved = Moved { stored: moved.stored + 1, missed: moved.missed.saturating_sub(1) };
            }
        }
        drain.close(config.queue()).await.map_err(failed)?;
        Ok(moved)
    }
}

/// Whether the store has it. It has not only where no scope is known.
async fn store(
    operator: &Operator,
    dead_letter: &[Delivery],
    scope: Option<&Scope>,
    on_error: &impl Fn(&OperatorError),
) -> bool {
    let mut failures = 0_u32;
    loop {
        match operator.collect(dead_letter, scope, Reading::Moves).await {
            Ok(results) => return results == [Collected::Stored],
            Err(error) => on_error(&error),
        }
        failures = failures.saturating_add(1);
        tokio::time::sleep(BACKOFF.delay(failures)).await;
    }
}

fn failed(error: BrokerError) -> CollectError {
    error.into_error("the letters can't be read").into()
}

fn is_not_found(error: &BrokerError) -> bool {
    let BrokerError::Client(error) = error else { return false };
    matches!(error.kind(), ErrorKind::ProtocolError(reply) if reply.get_id() == 404)
}
