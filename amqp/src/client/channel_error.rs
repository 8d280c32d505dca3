//! The reasons why a consumer's channel ends before shutdown.

use std::time::Duration;

use crate::client::connection::BrokerError;
use crate::client::unreadable;

/// The consumer argument with which streams are detected: a stream rejects it, and other queues accept it.
pub(crate) const PRIORITY_ARGUMENT: &str = "x-priority";

/// The reason why a channel ended before shutdown.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChannelError {
    #[error(transparent)]
    Broker(#[from] BrokerError),
    #[error("the broker cancelled the consumer")]
    Cancelled,
    #[error("the broker reports that the queue has no consumer")]
    ConsumerMissing,
    #[error("the broker sent a delivery tag out of sequence")]
    UnexpectedTag,
    #[error("the prefetch can be increased again")]
    PrefetchIncreased,
    #[error("the store is unavailable, or the worker is paused")]
    Paused,
    #[error("this replica is no longer the queue's one reader")]
    NotReader,
    #[error("the channel was closed while it had no consumer")]
    Closed,
}

impl ChannelError {
    /// Returns whether lapin received a message that it can't parse.
    pub(crate) fn is_unreadable(&self) -> bool {
        matches!(self, Self::Broker(BrokerError::Client(error)) if unreadable::is_parse_failure(error))
    }

    /// Returns whether the queue rejected the consumer in the way that only a stream does.
    pub(crate) fn is_stream(&self) -> bool {
        // Match only the start, because the broker may truncate the text.
        self.reply_text()
            .is_some_and(|reply_text| reply_text.contains(&format!("invalid arg '{PRIORITY_ARGUMENT}'")))
    }

    /// Returns the broker's consumer timeout, if its expiry closed the channel.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        let (_, rest) = self.reply_text()?.split_once(" timed out. Timeout value used: ")?;
        rest.split(' ').next()?.parse().ok().map(Duration::from_millis)
    }

    fn reply_text(&self) -> Option<&str> {
        let Self::Broker(error) = self else { return None };
        error.reply().map(|(_, text)| text)
    }
}

impl From<lapin::Error> for ChannelError {
    fn from(error: lapin::Error) -> Self {
        Self::Broker(error.into())
    }
}
