//! The memtables: in-memory copies of the writes that are in the log but not yet in the database.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use foldhash::fast::RandomState;

use crate::error::StoreError;
use crate::store::embedded::disk::{Batch, Change, Database, Entry, changes};
use crate::store::embedded::encoding;

/// The two memtables. The active memtable mirrors the active log file. The immutable memtable is being flushed to the
/// database.
#[derive(Debug, Default)]
pub(super) struct Memtables(RwLock<MemtablePair>);

#[derive(Debug, Default)]
struct MemtablePair {
    active: Memtable,
    immutable: Arc<Memtable>,
}

/// The unflushed writes of one log file.
///
/// Records are in a hash map, because they are read by key and every new message causes a miss. All other entries are
/// in an ordered map, because they are scanned.
#[derive(Debug, Default)]
pub(super) struct Memtable {
    records: HashMap<Vec<u8>, Option<Vec<u8>>, RandomState>,
    others: Batch,
}

impl Memtable {
    fn get(&self, key: &[u8]) -> Option<&Option<Vec<u8>>> {
        if encoding::is_record(key) { self.records.get(key) } else { self.others.get(key) }
    }

    fn put(&mut self, batch: Batch) {
        for (key, value) in batch {
            if encoding::is_record(&key) {
                self.records.insert(key, value);
            } else {
                self.others.insert(key, value);
            }
        }
    }

    pub(super) fn changes(&self) -> Vec<Change<'_>> {
        let records = self.records.iter().map(|(key, value)| (key.as_slice(), value.as_deref()));
        records.chain(changes(&self.others)).collect()
    }

    /// Returns the first `limit` changes whose keys start with `prefix` and sort after `after`, in the key order of
    /// `disk`.
    fn page(&self, disk: &dyn Database, prefix: &[u8], after: &[u8], limit: usize) -> Batch {
        let start = if after < prefix { Included(prefix) } else { Excluded(after) };
        let others = self.others.range::<[u8], _>((start, Unbounded));
        let others = others.take_while(|(key, _)| key.starts_with(prefix)).take(limit);
        let mut page: Batch = others.map(|(key, value)| (key.clone(), value.clone())).collect();
        if prefix.is_empty() || encoding::is_record(prefix) {
            // Only inspection tools scan records. The writer is blocked meanwhile, so copy no more than one page.
            let records = self.records.iter().map(|(key, value)| (disk.physical_key(key), value));
            let mut records: Vec<_> =
                records.filter(|(key, _)| key.starts_with(prefix) && **key > *after).collect();
            if records.len() > limit {
                records.select_nth_unstable_by(limit, |(one, _), (other, _)| one.cmp(other));
                records.truncate(limit);
            }
            page.extend(records.into_iter().map(|(key, value)| (key.into_owned(), value.clone())));
        }
        while page.len() > limit {
            page.pop_last();
        }
        page
    }
}

impl Memtables {
    /// Returns `None` if the memtables do not contain the key, and `Some(None)` if the key was deleted.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let pair = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let value = pair.active.get(key).or_else(|| pair.immutable.get(key))?;
        Some(value.as_deref().map(Bytes::copy_from_slice))
    }

    pub(super) fn put(&self, batch: Batch) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).active.put(batch);
    }

    pub(super) fn has_active_writes(&self) -> bool {
        // Every batch writes the metadata.
        !self.0.read().unwrap_or_else(PoisonError::into_inner).active.others.is_empty()
    }

    /// Makes the active memtable immutable and returns it. A new memtable becomes active.
    pub(super) fn rotate(&self) -> Arc<Memtable> {
        let mut pair = self.0.write().unwrap_or_else(PoisonError::into_inner);
        // The new memtable will grow to about the same size.
        let records = HashMap::with_capacity_and_hasher(pair.active.records.len(), RandomState::default());
        let active = Memtable { records, others: Batch::new() };
        pair.immutable = Arc::new(std::mem::replace(&mut pair.active, active));
        Arc::clone(&pair.immutable)
    }

    /// Discards the immutable memtable after it has been flushed.
    pub(super) fn discard_immutable(&self) {
        let flushed = {
            let mut pair = self.0.write().unwrap_or_else(PoisonError::into_inner);
            std::mem::take(&mut pair.immutable)
        };
        // Free the large memtable outside the lock.
        drop(flushed);
    }

    /// Scans `start..end` like [`Self::scan`], but from the highest key down. The range must not contain records.
    pub(super) fn scan_back(
        &self,
        disk: &dyn Database,
        start: &[u8],
        end: &[u8],
        limit: usize,
    ) -> Result<Vec<Entry>, StoreError> {
        let mut end = Bytes::copy_from_slice(end);
        while *start < *end {
            let [immutable, active] = {
                let pair = self.0.read().unwrap_or_else(PoisonError::into_inner);
                [&*pair.immutable, &pair.active].map(|memtable| {
                    let page = memtable
                        .others
                        .range::<[u8], _>((Included(start), Excluded(&*end)))
                        .rev()
                        .take(limit);
                    page.map(|(key, value)| (Bytes::from(key.clone()), value.clone().map(Bytes::from)))
                        .collect::<Vec<_>>()
                })
            };
            let stored =
                disk.scan_back(start, &end, limit)?.into_iter().map(|(key, value)| (key, Some(value)));
            let mut found = BTreeMap::new();
            found.extend(stored.chain(immutable).chain(active));
            // Each source has provided all that it has of the highest `limit` keys.
            let known = found.into_iter().rev().take(limit).collect::<Vec<_>>();
            let Some((lowest, _)) = known.last() else { break };
            end = lowest.clone();
            let page: Vec<Entry> = known.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
            if !page.is_empty() {
                return Ok(page);
            }
        }
        Ok(Vec::new())
    }

    /// Scans the merged contents of both memtables and `disk`.
    ///
    /// Each of the three sources provides one page. The result ends where the first full page ends, because that
    /// source may have more keys beyond that point.
    pub(super) fn scan(
        &self,
        disk: &dyn Database,
        prefix: &[u8],
        after: &[u8],
        limit: usize,
    ) -> Result<Vec<Entry>, StoreError> {
        let mut after = after.to_vec();
        loop {
            let (immutable, active) = {
                let pair = self.0.read().unwrap_or_else(PoisonError::into_inner);
                let page = |memtable: &Memtable| memtable.page(disk, prefix, &after, limit);
                (page(&pair.immutable), page(&pair.active))
            };
            // Read the database last. A write that left the memtables in the meantime is in the database by now.
            let stored = disk.scan(prefix, &after, limit)?;
            let end_of = |len: usize, last: Option<&[u8]>| last.filter(|_| len >= limit).map(<[u8]>::to_vec);
            let ends = [
                end_of(immutable.len(), immutable.keys().next_back().map(Vec::as_slice)),
                end_of(active.len(), active.keys().next_back().map(Vec::as_slice)),
                end_of(stored.len(), stored.last().map(|(key, _)| &**key)),
            ];
            let end = ends.into_iter().flatten().min();

            let mut found: BTreeMap<Bytes, Option<Bytes>> =
                stored.into_iter().map(|(key, value)| (key, Some(value))).collect();
            let changes = immutable.into_iter().chain(active);
            found.extend(changes.map(|(key, value)| (key.into(), value.map(Into::into))));
            let in_page = |key: &Bytes| end.as_ref().is_none_or(|end| key <= end);
            let left = found.into_iter().take_while(|(key, _)| in_page(key));
            let page: Vec<Entry> = left.filter_map(|(key, value)| Some((key, value?))).take(limit).collect();
            match end {
                // Every entry in this range was deleted, so continue with the next range.
                Some(end) if page.is_empty() && limit > 0 => after = end,
                _ => return Ok(page),
            }
        }
    }
}
