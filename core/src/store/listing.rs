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
pub(super) fn only_key(query: &RecordQuery) -> Option<DedupKey> {
    Some(DedupKey::new(query.scope.clone()?, query.id.clone()?))
}

/// Keeps the least keys of those that it is shown. So a page goes on behind a key, however the map has changed.
pub(super) struct Least {
    after: Option<DedupKey>,
    limit: usize,
    pub(super) found: BTreeMap<DedupKey, Record>,
}

impl Least {
    /// `after` is an encoded key, or empty.
    pub(super) fn new(after: &[u8], limit: usize) -> Result<Self, StoreError> {
        let after = if after.is_empty() { None } else { Some(DedupKey::decode(after).ok_or_else(no_place)?) };
        Ok(Self { after, limit, found: BTreeMap::new() })
    }

    pub(super) fn show(&mut self, key: &DedupKey, record: &Record) {
        if self.after.as_ref().is_some_and(|after| key <= after) || self.end().is_some_and(|end| key > end) {
            return;
        }
        self.found.insert(key.clone(), record.clone());
        if self.found.len() > self.limit {
            self.found.pop_last();
        }
    }

    /// The last key, when there is no room behind it.
    pub(super) fn end(&self) -> Option<&DedupKey> {
        self.found.keys().next_back().filter(|_| self.found.len() >= self.limit)
    }
}

/// Where a page begins: in which part of the store, and behind what.
pub(super) fn place(part: u8, after: &[u8]) -> Bytes {
    [&[part], after].concat().into()
}

pub(super) fn no_place() -> StoreError {
    StoreError::new(StoreErrorKind::Misuse, "`after` is not from a page of this store")
}
