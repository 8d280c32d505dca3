//! What is in the log and not in the database yet, in memory.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use foldhash::fast::RandomState;

use crate::error::StoreError;
use crate::store::embedded::disk::{Batch, Change, Database, Entry, changes};
use crate::store::embedded::encoding;

/// The newer is what the file holds that is written to; the older is on its way into the database.
#[derive(Debug, Default)]
pub(super) struct Memtables(RwLock<MemtablePair>);

#[derive(Debug, Default)]
struct MemtablePair {
    active: Memtable,
    immutable: Arc<Memtable>,
}

/// Records are looked for one by one, and for each new message in vain. The others are read in their order.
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

    /// The first `limit` that begin with `prefix` and come after `after`, in the order of `disk`.
    fn page(&self, disk: &dyn Database, prefix: &[u8], after: &[u8], limit: usize) -> Batch {
        let start = if after < prefix { Included(prefix) } else { Excluded(after) };
        let others = self.others.range::<[u8], _>((start, Unbounded));
        let others = others.take_while(|(key, _)| key.starts_with(prefix)).take(limit);
        let mut page: Batch = others.map(|(key, value)| (key.clone(), value.clone())).collect();
        if prefix.is_empty() || encoding::is_record(prefix) {
            // Only who looks into a store asks for this. The writer waits meanwhile, so no more is copied than the page.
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
    /// `None` when it is not here; `Some(None)` when it was removed.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let pair = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let value = pair.active.get(key).or_else(|| pair.immutable.get(key))?;
        Some(value.as_deref().map(Bytes::copy_from_slice))
    }

    pub(super) fn put(&self, batch: Batch) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).active.put(batch);
    }

    /// The newer one is the older one from now on.
    pub(super) fn rotate(&self) -> Arc<Memtable> {
        let mut pair = self.0.write().unwrap_or_else(PoisonError::into_inner);
        // The next one will be about as large.
        let records = HashMap::with_capacity_and_hasher(pair.active.records.len(), RandomState::default());
        let active = Memtable { records, others: Batch::new() };
        pair.immutable = Arc::new(std::mem::replace(&mut pair.active, active));
        Arc::clone(&pair.immutable)
    }

    /// The database has the older one.
    pub(super) fn flushed(&self) {
        let flushed = {
            let mut pair = self.0.write().unwrap_or_else(PoisonError::into_inner);
            std::mem::take(&mut pair.immutable)
        };
        // It is large, and nobody waits for this.
        drop(flushed);
    }

    /// A scan of both and of `disk`.
    ///
    /// Each gives a page. What comes behind the end of the shortest of them is left for the next one.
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
            // After the memory: what has left that meanwhile is here by then.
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
                // All of it was removed.
                Some(end) if page.is_empty() && limit > 0 => after = end,
                _ => return Ok(page),
            }
        }
    }
}
