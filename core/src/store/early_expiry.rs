//! The request and response of [`DedupStore::expire_completed`](super::DedupStore::expire_completed).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{RecordPage, RecordQuery, State};
use crate::claim::state::Change;
use crate::claim::{Phase, Record};
use crate::clock::Timestamp;
use crate::message::id::{DedupKey, Scope};

/// The removals of one page share a sync, and delay the outcomes that are written at the same time.
const PAGE_SIZE: usize = 4096;

/// One step of a scan that removes a scope's completed records before their retention ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpireRequest {
    /// The scope of the records.
    pub scope: Scope,
    /// Records that were completed at or before this [store time](super::DedupStore::store_time) are removed.
    pub completed_by: Timestamp,
    /// Whether the records are only counted.
    pub dry_run: bool,
    /// The [`next`](ExpiredPage::next) cursor of the previous step, or `None` for the first step.
    pub after: Option<Bytes>,
}

/// The result of one [`ExpireRequest`]. It does not count records whose retention has already ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiredPage {
    /// The number of records that were removed, or that a dry run would remove.
    pub expired: u64,
    /// The number of the scope's completed records that are too recent.
    pub retained: u64,
    /// The cursor for the next step, or `None` if the scan has ended.
    pub next: Option<Bytes>,
}

impl ExpireRequest {
    /// Returns the query for this step, for a store that finds the records by listing them.
    #[must_use]
    pub fn query(&self) -> RecordQuery {
        let scope = Some(self.scope.clone());
        let after = self.after.clone();
        RecordQuery { scope, id: None, state: Some(State::Completed), after, limit: PAGE_SIZE }
    }

    /// Splits the result of [`query`](Self::query) into the records to remove, and the response to which the store
    /// adds its removals. A dry run has no records to remove.
    #[must_use]
    pub fn select(
        &self,
        RecordPage { mut records, next }: RecordPage,
    ) -> (Vec<(DedupKey, Record)>, ExpiredPage) {
        let listed = records.len();
        records.retain(|(_, record)| self.covers(record));
        let mut page = ExpiredPage { expired: 0, retained: (listed - records.len()) as u64, next };
        if self.dry_run {
            page.expired = std::mem::take(&mut records).len() as u64;
        }
        (records, page)
    }

    /// Decides on a key's current record, which may have changed since it was listed. Also returns whether it is
    /// removed.
    #[must_use]
    pub fn decide(&self, record: Option<&Record>) -> (Change, bool) {
        if record.is_some_and(|record| self.covers(record)) {
            (Change::Remove, true)
        } else {
            (Change::Keep, false)
        }
    }

    fn covers(&self, record: &Record) -> bool {
        matches!(&record.phase, Phase::Completed(outcome) if outcome.at <= self.completed_by)
    }
}
