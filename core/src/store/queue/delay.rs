//! Ending the delay of an entry that was stored without a key, such as an outbox message.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::QueueName;

/// A request to [end the delay](super::QueueStore::end_delay) of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndDelayRequest {
    /// The queue that holds the entry.
    pub queue: QueueName,
    /// The [number](super::Listed::number) with which the entry was listed.
    pub number: u64,
    /// See [`Entry::order`](super::Entry::order).
    pub order: u64,
    /// The delay that remained when the entry was listed. It is only a hint for finding the entry.
    pub remaining: Duration,
    /// What happens to the entry.
    pub end: DelayEnd,
}

/// What happens to an entry whose delay is ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DelayEnd {
    /// It is due now at the latest, and joins the end of the queue like any other delayed entry.
    Due,
    /// It is deleted.
    Remove,
    /// It becomes a dead letter with this reason.
    DeadLetter(String),
}
