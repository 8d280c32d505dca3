//! Dead letters as messages of a queue.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use einmal::{DeadLetter, DeadLetterError, DeadLetters, InvalidSetting};

use crate::client::connection::Broker;
use crate::client::publisher::Publisher;
use crate::config::{AmqpConfig, OrderKey};
use crate::message::{ORDER_HEADER, republish_properties};

/// The queue that dead letters of a queue go to. Make it yourself, or have it
/// [declared](crate::AmqpConfigBuilder::declare).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeadLetterQueue {
    /// The message's own queue with this behind it. The default, with `.dead-dead_letter`.
    Suffix(String),
    /// The same for all.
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

    /// Whether letters would be consumed by who writes them, and become letters again, without end.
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
/// A letter's payload is that of its message, byte for byte, and so are its properties and headers, but for
/// `expiration`, `user_id`, and the headers `CC` and `BCC`, which would end it, forbid it, or send it elsewhere.
/// Einmal's own headers are those of [`DeadLetter::headers`], and `einmal-exchange` and `einmal-routing-key` say how the
/// message was published at first; `einmal-order-header` names an [`OrderKey::Header`]. Those that an earlier dead letter
/// left in a message that was sent again are replaced.
pub struct AmqpDeadLetters {
    publisher: Arc<Publisher>,
    queue: DeadLetterQueue,
    order_key: OrderKey,
}

impl AmqpDeadLetters {
    /// A publisher to the broker of `config`. It connects with the first letter.
    ///
    /// # Errors
    /// When letters would go to the queue that is consumed, or to none.
    pub fn new(config: &AmqpConfig, queue: DeadLetterQueue) -> Result<Self, InvalidSetting> {
        queue.check(config.queue())?;
        Ok(Self::with_publisher(Arc::new(Publisher::new(Broker::new(config))), config, queue))
    }

    pub(crate) fn with_publisher(publisher: Arc<Publisher>, config: &AmqpConfig, queue: DeadLetterQueue) -> Self {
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
