//! Reads and removes ranges of the trees that handlers write to.

use std::collections::VecDeque;
use std::fmt;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::RangeBounds;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::disk::{Entry, prefix_end};
use super::handle::StoreHandle;
use super::shared_state::SharedState;
use super::tx::{Effects, bound_key};
use super::writer::WriterJob;
use super::{EmbeddedStore, Engine, encoding};
use crate::error::StoreError;

const PAGE_SIZE: usize = 128;
const REMOVALS_PER_BATCH: usize = 512;

/// An iterator over the keys and values in a range of a tree, from [`EmbeddedView::range`](super::EmbeddedView::range).
///
/// It reads a few entries at a time, from either end, and ends after an error. It is not a snapshot, so it may or may
/// not see writes that are committed while it is in use.
#[must_use]
pub struct EmbeddedRange {
    shared: Arc<SharedState>,
    prefix: Vec<u8>,
    /// The keys from `start` up to, but not including, `end` have not been read yet.
    start: Vec<u8>,
    end: Vec<u8>,
    /// The entries that have been read before `start` and from `end` on, both in key order.
    front: VecDeque<Entry>,
    back: VecDeque<Entry>,
}

impl fmt::Debug for EmbeddedRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EmbeddedRange").finish_non_exhaustive()
    }
}

/// Returns the first key that sorts after `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

impl EmbeddedRange {
    pub(super) fn new<K: AsRef<[u8]>>(
        shared: &Arc<SharedState>,
        tree: &str,
        range: &impl RangeBounds<K>,
    ) -> Self {
        let prefix = encoding::user_prefix(tree);
        let full_key = |key: &K| bound_key(tree, key.as_ref());
        let start = match range.start_bound().map(full_key) {
            Included(key) => key,
            Excluded(key) => successor(&key),
            Unbounded => prefix.clone(),
        };
        let end = match range.end_bound().map(full_key) {
            Included(key) => successor(&key),
            Excluded(key) => key,
            Unbounded => prefix_end(&prefix).unwrap_or_default(),
        };
        Self { shared: Arc::clone(shared), prefix, start, end, front: VecDeque::new(), back: VecDeque::new() }
    }

    fn pop_front(&mut self) -> Result<Option<Entry>, StoreError> {
        if self.front.is_empty() && self.start < self.end {
            self.shared.check_usable()?;
            self.front = self.shared.read_disk(|disk| {
                let first = disk.get(&self.start)?.map(|value| (Bytes::copy_from_slice(&self.start), value));
                let page = first.into_iter().chain(disk.scan(&self.prefix, &self.start, PAGE_SIZE)?);
                Ok(page.take_while(|(key, _)| *key < self.end).collect())
            })?;
            self.start = self.front.back().map_or_else(|| self.end.clone(), |(key, _)| successor(key));
        }
        Ok(self.front.pop_front().or_else(|| self.back.pop_front()))
    }

    fn pop_back(&mut self) -> Result<Option<Entry>, StoreError> {
        if self.back.is_empty() && self.start < self.end {
            self.shared.check_usable()?;
            let page = self.shared.disk()?.scan_back(&self.start, &self.end, PAGE_SIZE);
            self.back = page.map_err(|error| self.shared.poison(error))?.into_iter().rev().collect();
            self.end = self.back.front().map_or_else(|| self.start.clone(), |(key, _)| key.to_vec());
        }
        Ok(self.back.pop_back().or_else(|| self.front.pop_back()))
    }

    fn item(&mut self, popped: Result<Option<Entry>, StoreError>) -> Option<Result<Entry, StoreError>> {
        if popped.is_err() {
            (self.end, self.front, self.back) = Default::default();
        }
        Some(popped.transpose()?.map(|(key, value)| {
            let key = key.get(self.prefix.len()..).unwrap_or_default();
            (Bytes::copy_from_slice(key), Bytes::copy_from_slice(&value))
        }))
    }

    /// Removes all but the last `keep` entries, lowest key first.
    async fn remove(mut self, handle: &StoreHandle, keep: usize) -> Result<u64, StoreError> {
        for kept in 1..=keep {
            if self.pop_back()?.is_none() {
                return Ok(0);
            }
            if kept.is_multiple_of(PAGE_SIZE) {
                tokio::task::yield_now().await;
            }
        }
        // Reading the last entry fixes the end, so that the removal does not chase new appends.
        let last = self.pop_back()?;
        self.back.extend(last);
        let mut removed = 0;
        loop {
            let entries = std::iter::from_fn(|| self.pop_front().transpose()).take(REMOVALS_PER_BATCH);
            let keys = entries.map(|entry| Ok(entry?.0.to_vec())).collect::<Result<Vec<_>, StoreError>>()?;
            if keys.is_empty() {
                return Ok(removed);
            }
            removed += keys.len() as u64;
            let effects = Effects::removing(keys);
            let (done, write_status) = oneshot::channel();
            handle.permit().await?.send(WriterJob::Commit { writes: Vec::new(), effects, done });
            handle.write_status(write_status).await?;
        }
    }
}

impl Iterator for EmbeddedRange {
    type Item = Result<(Bytes, Bytes), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let popped = self.pop_front();
        self.item(popped)
    }

    fn last(mut self) -> Option<Self::Item> {
        self.next_back()
    }
}

impl DoubleEndedIterator for EmbeddedRange {
    fn next_back(&mut self) -> Option<Self::Item> {
        let popped = self.pop_back();
        self.item(popped)
    }
}

impl<E: Engine> EmbeddedStore<E> {
    /// Removes the entries of `tree` whose keys are in `range`, and returns their number. This works on a full store.
    ///
    /// The entries are removed in several batches, lowest key first, so an interrupted call leaves the higher keys.
    /// Entries that are written to the range meanwhile may or may not be removed. Message IDs are unaffected, and
    /// [`append`](super::EmbeddedTx::append) never reuses a key.
    ///
    /// # Errors
    /// Returns an error if the tree's name is invalid, or the store cannot be read or written.
    pub async fn remove_range<K: AsRef<[u8]>>(
        &self,
        tree: &str,
        range: impl RangeBounds<K>,
    ) -> Result<u64, StoreError> {
        self.view(tree)?.range(range).remove(&self.handle, 0).await
    }

    /// Removes all entries of `tree` except the `count` with the highest keys, like [`remove_range`](Self::remove_range).
    /// In a tree that is only appended to, this keeps the newest entries. It also reads the entries that it keeps.
    ///
    /// # Errors
    /// Fails like [`remove_range`](Self::remove_range).
    pub async fn keep_last(&self, tree: &str, count: usize) -> Result<u64, StoreError> {
        self.view(tree)?.iter().remove(&self.handle, count).await
    }
}
