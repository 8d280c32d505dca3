//! Read-only access, outside a transaction, to the trees that handlers write to.

use std::ops::RangeBounds;
use std::sync::Arc;

use bytes::Bytes;

use super::disk::Entry;
use super::encoding;
use super::range::EmbeddedRange;
use super::shared_state::SharedState;
use super::tx::{bound_key, check_tree, full_key};
use crate::error::StoreError;

/// The maximum number of entries on a page.
const MAX_PAGE: usize = 10_000;

/// A read-only view of one of the trees that handlers write to. A commit is visible by the time it returns, and may
/// be visible shortly before it is durable.
#[derive(Clone, Debug)]
pub struct EmbeddedView {
    shared: Arc<SharedState>,
    tree: String,
}

impl EmbeddedView {
    pub(super) fn new(shared: &Arc<SharedState>, tree: &str) -> Result<Self, StoreError> {
        check_tree(tree)?;
        Ok(Self { shared: Arc::clone(shared), tree: tree.to_owned() })
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.shared.check_usable()?;
        let full = full_key(&self.tree, key)?;
        let found = self.shared.read_disk(|disk| disk.get(&full))?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// Returns all entries in key order. The latest 100 appended entries are `iter().rev().take(100)`.
    pub fn iter(&self) -> EmbeddedRange {
        self.range::<&[u8]>(..)
    }

    /// Returns the entries whose keys are in `range`, in key order. Keys are compared as bytes, so store numbers and
    /// times in big-endian form. A range that ends before it starts is empty.
    ///
    /// Pass the bounds by value, or as `&str` or `&[u8]`. For a byte string, write `b"key".as_slice()`.
    pub fn range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> EmbeddedRange {
        EmbeddedRange::new(&self.shared, &self.tree, &range)
    }

    /// Returns a page of entries in key order, starting after the key `after`, or at the first key if `after` is
    /// `None`. A page has at most `limit` entries, and never more than 10,000. An empty page marks the end.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read.
    pub fn scan(&self, after: Option<&[u8]>, limit: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.shared.check_usable()?;
        let prefix = encoding::user_prefix(&self.tree);
        let after = after.map(|key| bound_key(&self.tree, key)).unwrap_or_default();
        let found = self.shared.read_disk(|disk| disk.scan(&prefix, &after, limit.min(MAX_PAGE)))?;
        let entry = |(key, value): Entry| {
            let key = key.get(prefix.len()..).unwrap_or_default();
            (Bytes::copy_from_slice(key), Bytes::copy_from_slice(&value))
        };
        Ok(found.into_iter().map(entry).collect())
    }

    /// Returns the number of entries. This scans the whole tree.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read.
    pub fn len(&self) -> Result<usize, StoreError> {
        let mut len = 0;
        let mut after = None::<Bytes>;
        loop {
            let page = self.scan(after.as_deref(), 1000)?;
            let Some((last, _)) = page.last() else { return Ok(len) };
            len += page.len();
            after = Some(last.clone());
        }
    }

    /// Returns whether the tree has no entries.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read.
    pub fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(self.scan(None, 1)?.is_empty())
    }
}

impl IntoIterator for &EmbeddedView {
    type Item = Result<(Bytes, Bytes), StoreError>;
    type IntoIter = EmbeddedRange;

    fn into_iter(self) -> EmbeddedRange {
        self.iter()
    }
}
