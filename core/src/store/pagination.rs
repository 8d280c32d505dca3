//! Pages out of maps that have no order.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::RecordQuery;
use crate::claim::Record;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;

/// The most records of a page.
const MAX_PAGE: usize = 10_000;

pub(super) fn limit(query: &RecordQuery) -> usize {
    query.limit.clamp(1, MAX_PAGE)
}

/// The one key that is asked for, if it is one.
pub(super) fn exact_key(query: &RecordQuery) -> Option<DedupKey> {
    Some(DedupKey::new(query.scope.clone()?, query.id.clone()?))
}

/// Keeps the least keys of those that it is shown. So a page goes on behind a key, however the map has changed.
pub(super) struct PageCollector {
    after: Option<DedupKey>,
    limit: usize,
    pub(super) records: BTreeMap<DedupKey, Record>,
}

impl PageCollector {
    /// `after` is an encoded key, or empty.
    pub(super) fn new(after: &[u8], limit: usize) -> Result<Self, StoreError> {
        let after = if after.is_empty() { None } else { Some(DedupKey::decode(after).ok_or_else(invalid_cursor)?) };
        Ok(Self { after, limit, records: BTreeMap::new() })
    }

    pub(super) fn offer(&mut self, key: &DedupKey, record: &Record) {
        if self.after.as_ref().is_some_and(|after| key <= after) || self.last_key_if_full().is_some_and(|last| key > last) {
            return;
        }
        self.records.insert(key.clone(), record.clone());
        if self.records.len() > self.limit {
            self.records.pop_last();
        }
    }

    /// The last key, when there is no room behind it.
    pub(super) fn last_key_if_full(&self) -> Option<&DedupKey> {
        self.records.keys().next_back().filter(|_| self.records.len() >= self.limit)
    }
}

/// Where a page begins: in which part of the store, and behind what.
pub(super) fn cursor(section: u8, after: &[u8]) -> Bytes {
    [&[section], after].concat().into()
}

pub(super) fn invalid_cursor() -> StoreError {
    StoreError::new(StoreErrorKind::Misuse, "`after` is not from a page of this store")
}
