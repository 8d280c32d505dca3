//! Why a channel ended that nobody wanted to end.

use std::time::Duration;

use lapin::ErrorKind;

use crate::client::connection::BrokerError;
use crate::client::unreadable;

/// An argument of consumers, which a stream does not know.
pub(crate) const PRIORITY: &str = "x-priority";

/// Why a channel ended that nobody wanted to end.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChannelError {
    #[error(transparent)]
    Broker(#[from] BrokerError),
    #[error("the broker ended the consumer; the queue may be deleted, or its node down")]
    Cancelled,
    #[error("the broker has the queue and no consumer of it")]
    ConsumerMissing,
    #[error("the broker numbers its deliveries in a way that is not understood")]
    UnexpectedTag,
    #[error("more messages can be out at once again")]
    PrefetchIncreased,
    #[error("the store is unavailable")]
    Paused,
    #[error("the channel was closed while it had no consumer")]
    Closed,
}

impl ChannelError {
    /// Whether the client met something that it can't read.
    pub(crate) fn is_unreadable(&self) -> bool {
        matches!(self, Self::Broker(BrokerError::Client(error)) if unreadable::is_cause_of(error))
    }

    /// Whether the queue did not take a consumer as all queues do, but for streams.
    pub(crate) fn is_stream(&self) -> bool {
        // What follows can be cut off.
        self.reply_text().is_some_and(|reply_text| reply_text.contains(&format!("invalid arg '{PRIORITY}'")))
    }

    /// After what time the broker took back what was not acknowledged, if that was it.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        let (_, rest) = self.reply_text()?.split_once(" timed out. Timeout value used: ")?;
        rest.split(' ').next()?.parse().ok().map(Duration::from_millis)
    }

    fn reply_text(&self) -> Option<&str> {
        let Self::Broker(BrokerError::Client(error)) = self else { return None };
        let ErrorKind::ProtocolError(error) = error.kind() else { return None };
        Some(error.get_message().as_str())
    }
}

impl From<lapin::Error> for ChannelError {
    fn from(error: lapin::Error) -> Self {
        Self::Broker(error.into())
    }
}
