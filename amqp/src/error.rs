//! Why a consumer of RabbitMQ can't start, or can't go on.

use std::error::Error;
use std::fmt;

/// What kind of thing went wrong, by what the caller can do about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum AmqpErrorKind {
    /// A queue is there with other arguments than those that it was to be made with. Change the settings, or delete
    /// the queue.
    Queues,
    /// The broker could not be reached, or did not do what it was asked. Only for what is asked for once: a consumer
    /// goes on trying.
    Broker,
    /// The task that talks to the broker panicked: a fault of this crate. Nothing unsettled is lost.
    Panicked,
    /// The connection did not close within its budget and was left behind. Acknowledgements may be missing: their
    /// messages come again and are answered by their stored outcomes.
    NotClosed,
    /// The queue is a stream, which keeps its messages and has no place for a consumer that comes back: read as a
    /// queue, it has gaps. Consume a quorum or a classic queue.
    Stream,
    /// The broker does not take the user, the password or the virtual host. A consumer ends by it only
    /// [on request](crate::AmqpConfigBuilder::fail_on_refusal).
    Refused,
}

/// A consumer's failure. No message is lost by it: what was not settled is delivered again.
///
/// A broker that can't be reached is no such failure: the consumer goes on trying, and the health says why.
pub struct AmqpError {
    kind: AmqpErrorKind,
    message: String,
    source: Option<Box<dyn Error + Send + Sync>>,
}

impl AmqpError {
    pub(crate) fn new(kind: AmqpErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), source: None }
    }

    pub(crate) fn with_source(mut self, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        self.source = Some(source.into());
        self
    }

    /// What kind of thing went wrong.
    #[must_use]
    pub const fn kind(&self) -> AmqpErrorKind {
        self.kind
    }

    /// Whether the same consumer, started again in the same process, can succeed.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        matches!(self.kind, AmqpErrorKind::Broker | AmqpErrorKind::NotClosed)
    }
}

impl fmt::Display for AmqpError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        f.write_str(match self.kind {
            AmqpErrorKind::Queues => "; change the settings, or delete the queue",
            AmqpErrorKind::Stream => "; bind a quorum queue to the same exchange, and consume that",
            AmqpErrorKind::Refused => "; check user, password and vhost, and the user's rights there",
            AmqpErrorKind::Broker => "; try again",
            AmqpErrorKind::Panicked => "; restart the process and report this",
            AmqpErrorKind::NotClosed => "; what it had settled is delivered again",
        })
    }
}

impl fmt::Debug for AmqpError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AmqpError({:?}: {self})", self.kind)
    }
}

impl Error for AmqpError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.source.as_ref().map(|source| &**source as &(dyn Error + 'static))
    }
}
