//! What a queue holds, for bounds, gauges and people.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{EntryId, History, QueueName};
use crate::names;

/// Of one queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Which.
    pub queue: QueueName,
    /// Entries that are ready, aside or delayed.
    pub waiting: u64,
    /// The bytes of their bodies.
    pub bytes: u64,
    /// The age of the oldest that is ready or aside.
    pub oldest: Option<Duration>,
    /// Dead letters, by reason. No count is 0.
    pub dead: BTreeMap<String, u64>,
    /// The bytes of their bodies.
    pub dead_bytes: u64,
    /// Whether somebody works on it, whose lease has not ended.
    pub is_held: bool,
}

impl Counts {
    /// Of an empty queue.
    #[must_use]
    pub const fn empty(queue: QueueName) -> Self {
        Self {
            queue,
            waiting: 0,
            bytes: 0,
            oldest: None,
            dead: BTreeMap::new(),
            dead_bytes: 0,
            is_held: false,
        }
    }

    /// Removes Einmal's internal queues, whose names start with `einmal:`, from the result of
    /// [`look`](super::QueueStore::look). Store implementations call this, so that users see only their own queues.
    #[must_use]
    pub fn without_internal(mut all: Vec<Self>) -> Vec<Self> {
        all.retain(|counts| !crate::store::system_tables::is_hidden(&counts.queue));
        all
    }

    /// Sets the gauges.
    #[allow(clippy::cast_precision_loss, reason = "gauges are floating point")]
    pub(crate) fn show(&self) {
        let gauge = |name, value| metrics::gauge!(name, "destination" => self.queue.label()).set(value);
        gauge(names::QUEUE_WAITING, self.waiting as f64);
        gauge(names::QUEUE_BYTES, self.bytes as f64);
        gauge(names::QUEUE_OLDEST, self.oldest.unwrap_or_default().as_secs_f64());
        gauge(names::QUEUE_DEAD, self.dead_letters() as f64);
    }

    /// Dead letters of all reasons.
    #[must_use]
    pub fn dead_letters(&self) -> u64 {
        self.dead.values().sum()
    }
}

/// What is listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Which {
    /// Entries that are ready, aside or delayed.
    Waiting,
    /// Dead letters.
    Dead,
}

/// A part of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// There can be fewer than the limit, or none, before the end.
    pub entries: Vec<Listed>,
    /// Where the next page begins; `None` at the end.
    pub next: Option<Bytes>,
}

/// An entry or a dead letter in a list.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// By this a dead letter is resent or discarded. It is the number that it had in its queue.
    pub number: u64,
    /// Its id.
    pub id: EntryId,
    /// The message: see [`Outgoing::of_listed`](crate::relay::Outgoing::of_listed).
    pub body: Bytes,
    /// As in [`Taken::age`](super::Taken::age); zero while it is delayed.
    pub age: Duration,
    /// What has gone wrong.
    pub history: History,
    /// Why it is a dead letter.
    pub reason: Option<String>,
}

/// Shows no body.
impl fmt::Debug for Listed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Listed");
        debug.field("number", &self.number).field("id", &self.id).field("reason", &self.reason);
        debug.field("history", &self.history).finish_non_exhaustive()
    }
}
