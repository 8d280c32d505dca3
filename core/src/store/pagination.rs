//! Cursor-based pagination over hash maps, used by the in-memory and embedded stores to list their records.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::RecordQuery;
use crate::claim::Record;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;

/// The maximum number of records on a page.
const MAX_PAGE: usize = 10_000;

pub(super) fn limit(query: &RecordQuery) -> usize {
    query.limit.clamp(1, MAX_PAGE)
}

/// Returns the key to look up directly, if the query specifies both a scope and an ID.
pub(super) fn exact_key(query: &RecordQuery) -> Option<DedupKey> {
    Some(DedupKey::new(query.scope.clone()?, query.id.clone()?))
}

/// Collects the smallest keys after a cursor. Sorting by key lets the next page resume after the last key, even if
/// the map has changed in the meantime.
pub(super) struct PageCollector {
    after: Option<DedupKey>,
    limit: usize,
    pub(super) records: BTreeMap<DedupKey, Record>,
}

impl PageCollector {
    /// Creates a collector for the keys after `after`, which is an encoded key, or empty for the first page.
    pub(super) fn new(after: &[u8], limit: usize) -> Result<Self, StoreError> {
        let after =
            if after.is_empty() { None } else { Some(DedupKey::decode(after).ok_or_else(invalid_cursor)?) };
        Ok(Self { after, limit, records: BTreeMap::new() })
    }

    pub(super) fn offer(&mut self, key: &DedupKey, record: &Record) {
        if self.after.as_ref().is_some_and(|after| key <= after)
            || self.last_key_if_full().is_some_and(|last| key > last)
        {
            return;
        }
        self.records.insert(key.clone(), record.clone());
        if self.records.len() > self.limit {
            self.records.pop_last();
        }
    }

    /// Returns the last key on the page if the page is full.
    pub(super) fn last_key_if_full(&self) -> Option<&DedupKey> {
        self.records.keys().next_back().filter(|_| self.records.len() >= self.limit)
    }
}

/// Builds the cursor for the next page, from the section of the store to continue in and the key to continue after.
pub(super) fn cursor(section: u8, after: &[u8]) -> Bytes {
    [&[section], after].concat().into()
}

pub(super) fn invalid_cursor() -> StoreError {
    StoreError::new(StoreErrorKind::Misuse, "`after` is not a cursor that this store returned")
}
