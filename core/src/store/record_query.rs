//! The query and page types of [`DedupStore::list_records`](super::DedupStore::list_records).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::claim::{Phase, Record, Stage};
use crate::clock::Timestamp;
use crate::message::id::{DedupKey, MessageId, Scope};

/// The state of a key, as shown to operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The key is claimed, and the lease has not expired.
    InProgress,
    /// The lease has expired, and no other worker has taken the key over.
    Interrupted,
    /// The claim has ended without an outcome, or the key was accepted or forced. The key is waiting for its next
    /// attempt.
    Released,
    /// The dead letter is pending ("owed"): the operation failed permanently, but its dead letter is not published
    /// yet.
    #[doc(alias = "DeadLetterPending")]
    Owed,
    /// The operation failed permanently, and its dead letter has been published.
    Failed,
    /// The operation succeeded.
    Completed,
}

impl State {
    /// Returns the state of `record` at the store time `now`.
    #[doc(alias = "from_record")]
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

/// A request for a page of records. A filter that is `None` matches every record.
///
/// # Examples
///
/// ```
/// use einmal::store::{RecordQuery, State};
/// use einmal::{DedupStore, MemoryStore};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let store = MemoryStore::default();
/// let mut query = RecordQuery { state: Some(State::Failed), limit: 100, ..RecordQuery::default() };
/// loop {
///     let page = store.list_records(query.clone()).await?;
///     for (key, _) in page.records {
///         println!("{key} failed");
///     }
///     let Some(cursor) = page.next else { break };
///     query.after = Some(cursor);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordQuery {
    /// Only records in this scope.
    pub scope: Option<Scope>,
    /// Only records with this message ID.
    pub id: Option<MessageId>,
    /// Only records in this state.
    pub state: Option<State>,
    /// The [`next`](RecordPage::next) cursor of the previous page, or `None` for the first page.
    pub after: Option<Bytes>,
    /// The approximate page size. Zero is treated as one.
    pub limit: usize,
}

impl RecordQuery {
    /// Returns whether a record matches the filters. An expired record never matches.
    #[must_use]
    pub fn matches(&self, key: &DedupKey, record: &Record, now: Timestamp) -> bool {
        !record.is_expired(now)
            && self.scope.as_ref().is_none_or(|scope| scope == key.scope())
            && self.id.as_ref().is_none_or(|id| id == key.id())
            && self.state.is_none_or(|state| state == State::of(record, now))
    }
}

/// One page of records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordPage {
    /// The records, in no particular order. A page can be empty without being the last page, because each call scans
    /// only a limited part of the store.
    pub records: Vec<(DedupKey, Record)>,
    /// The cursor for the next page, or `None` if this is the last page.
    pub next: Option<Bytes>,
}
