//! Publishes dead letters as messages of a RabbitMQ queue.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use einmal::{DeadLetter, DeadLetterError, DeadLetters, InvalidSetting};

use crate::client::connection::Broker;
use crate::client::publisher::Publisher;
use crate::config::{AmqpConfig, OrderKey};
use crate::message::{ORDER_HEADER, republish_properties};

/// The queue that receives the dead letters of a consumed queue. Create it yourself, or let Einmal
/// [declare](crate::AmqpConfigBuilder::declare) it.
///
/// ```
/// use einmal_amqp::{AmqpConfig, AmqpWorker, DeadLetterQueue};
///
/// let config = AmqpConfig::builder("amqp://localhost", "orders").build()?;
/// // The dead letters of `orders` go to `orders.dlq`.
/// let builder = AmqpWorker::builder(config).dead_letters(Some(DeadLetterQueue::Suffix(".dlq".into())));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeadLetterQueue {
    /// The name of the message's queue with this suffix appended. The default is the suffix `.dead-letter`.
    Suffix(String),
    /// One queue for all dead letters.
    Fixed(String),
}

impl Default for DeadLetterQueue {
    fn default() -> Self {
        Self::Suffix(".dead-letter".to_owned())
    }
}

impl DeadLetterQueue {
    pub(crate) fn for_source(&self, source: &str) -> String {
        match self {
            Self::Suffix(suffix) => format!("{source}{suffix}"),
            Self::Fixed(queue) => queue.clone(),
        }
    }

    /// Checks that the queue name is legal, and that the worker would not consume its own dead letters in a loop.
    pub(crate) fn check(&self, consumed: &str) -> Result<(), InvalidSetting> {
        let queue = self.for_source(consumed);
        let problem = match queue.len() {
            _ if queue == consumed => format!("must not go to {queue:?}, which is consumed"),
            0 => "must go to a queue with a name".to_owned(),
            256.. => format!("must go to a queue whose name has at most 255 bytes, not {}", queue.len()),
            _ => return Ok(()),
        };
        Err(InvalidSetting::new("dead_letters", problem))
    }
}

/// Publishes dead letters to a queue of the same broker.
///
/// A dead letter has the payload, properties and headers of its message, byte for byte. The exceptions are
/// `expiration`, which would expire it, `user_id`, which the broker would reject, and the headers `CC` and `BCC`,
/// which would route it elsewhere.
///
/// Einmal adds the headers of [`DeadLetter::headers`]. `einmal-exchange` and `einmal-routing-key` record how the
/// message was first published, and `einmal-order-header` names an [`OrderKey::Header`]. If the message was
/// dead-lettered before, its old `einmal-` headers are replaced.
///
/// ```no_run
/// use einmal_amqp::{AmqpConfig, AmqpDeadLetters, DeadLetterQueue};
///
/// let config = AmqpConfig::builder("amqp://localhost", "orders").build()?;
/// let dead_letters = AmqpDeadLetters::new(&config, DeadLetterQueue::Fixed("billing.dlq".into()))?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct AmqpDeadLetters {
    publisher: Arc<Publisher>,
    queue: DeadLetterQueue,
    order_key: OrderKey,
}

impl AmqpDeadLetters {
    /// Creates a publisher for the broker of `config`. It connects when the first dead letter is published.
    ///
    /// # Errors
    /// Fails if the dead-letter queue is the consumed queue, or if its name is invalid.
    pub fn new(config: &AmqpConfig, queue: DeadLetterQueue) -> Result<Self, InvalidSetting> {
        queue.check(config.queue())?;
        Ok(Self::with_publisher(Arc::new(Publisher::new(Broker::new(config))), config, queue))
    }

    pub(crate) fn with_publisher(
        publisher: Arc<Publisher>,
        config: &AmqpConfig,
        queue: DeadLetterQueue,
    ) -> Self {
        Self { publisher, queue, order_key: config.order_key.clone() }
    }
}

#[async_trait]
impl DeadLetters for AmqpDeadLetters {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        let delivery = &dead_letter.delivery;
        let to = self.queue.for_source(delivery.position().source());
        let payload = delivery.payload().map(AsRef::as_ref).unwrap_or_default();
        let mut headers = dead_letter.headers();
        if let OrderKey::Header(name) = &self.order_key {
            headers.push((ORDER_HEADER, name.clone()));
        }
        let published = self.publisher.publish(&to, republish_properties(delivery, headers), payload).await;
        published
            .map_err(|error| DeadLetterError::new(format!("to the queue {to:?}: {error}")).with_source(error))
    }
}

impl fmt::Debug for AmqpDeadLetters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AmqpDeadLetters").field("queue", &self.queue).finish_non_exhaustive()
    }
}
