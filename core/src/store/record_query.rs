//! Lists of records, for people and tools.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::claim::{Phase, Record, Stage};
use crate::clock::Timestamp;
use crate::message::id::{DedupKey, MessageId, Scope};

/// How a key stands, in the words of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// A claim is live.
    InProgress,
    /// Its claim has lapsed, and nobody has taken it over.
    Interrupted,
    /// It waits for its next attempt.
    Released,
    /// It was given up, and its dead letter is not published yet.
    Owed,
    /// It was given up, and is a dead letter.
    Failed,
    /// It is done.
    Completed,
}

impl State {
    /// Of `record` at the store's time `now`.
    #[must_use]
    pub fn of(record: &Record, now: Timestamp) -> Self {
        match record.phase {
            Phase::InProgress { stage: Stage::DeadLetter(_), .. } | Phase::Owed(_) => Self::Owed,
            Phase::InProgress { .. } if record.is_live(now) => Self::InProgress,
            Phase::InProgress { .. } => Self::Interrupted,
            Phase::Released { .. } => Self::Released,
            Phase::Failed(_) => Self::Failed,
            Phase::Completed(_) => Self::Completed,
        }
    }
}

/// Asks for a page of records. What is `None` matches all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordQuery {
    /// Of this scope.
    pub scope: Option<Scope>,
    /// With this id.
    pub id: Option<MessageId>,
    /// In this state.
    pub state: Option<State>,
    /// The [`next`](RecordPage::next) of the page before.
    pub after: Option<Bytes>,
    /// About so many, and at least one.
    pub limit: usize,
}

impl RecordQuery {
    /// Whether a record is asked for. One that has expired never is.
    #[must_use]
    pub fn matches(&self, key: &DedupKey, record: &Record, now: Timestamp) -> bool {
        !record.is_expired(now)
            && self.scope.as_ref().is_none_or(|scope| scope == key.scope())
            && self.id.as_ref().is_none_or(|id| id == key.id())
            && self.state.is_none_or(|state| state == State::of(record, now))
    }
}

/// A part of a list of records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordPage {
    /// In any order. There can be none before the end: a call looks at a bounded part of the store.
    pub records: Vec<(DedupKey, Record)>,
    /// Where the next page begins; `None` at the end.
    pub next: Option<Bytes>,
}
