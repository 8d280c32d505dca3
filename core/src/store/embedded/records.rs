//! Lists: first the keys that only the table has, then those of the disk, in the database's order.
//!
//! A key is listed with the disk's as soon as the disk has any record of it. So it is on one page, also when an
//! operator's write takes it into the table for a while.

use std::sync::Arc;

use super::parts::{self, PART};
use super::record::{self, Kind, RECORD};
use super::shared::Shared;
use crate::claim::{Phase, Record};
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::outcome::{Outcome, StoredResult};
use crate::store::listing::{self, Least};
use crate::store::{RecordPage, RecordQuery, State};

/// The first byte of a page's place.
const IN_TABLE: u8 = b't';
const ON_DISK: u8 = b'd';

/// How many records of the disk a call looks at. Each can have 8 KiB.
const LOOK_AT: usize = 4096;

/// Not on the caller's thread: it reads files.
pub(super) async fn list(shared: &Arc<Shared>, query: RecordQuery) -> Result<RecordPage, StoreError> {
    let shared = Arc::clone(shared);
    tokio::task::spawn_blocking(move || shared.page(&query)).await.map_err(|error| {
        StoreError::new(StoreErrorKind::Unavailable, "the records could not be listed").with_source(error)
    })?
}

impl Shared {
    fn page(&self, query: &RecordQuery) -> Result<RecordPage, StoreError> {
        self.check()?;
        let (now, mut page) = (self.time.now(), RecordPage::default());
        if let Some(key) = listing::only_key(query) {
            let record = self.one(&key)?.filter(|record| query.matches(&key, record, now));
            page.records.extend(record.map(|record| (key, record)));
            return Ok(page);
        }
        let after = match query.after.as_deref().unwrap_or(&[IN_TABLE]) {
            [IN_TABLE, after @ ..] => {
                // A claim to run is never written.
                let is_all_here = matches!(query.state, Some(State::InProgress | State::Interrupted));
                let mut least = Least::new(after, listing::limit(query))?;
                for shard in self.table.shards() {
                    let here = shard.iter().filter(|(_, entry)| is_all_here || entry.on_disk.is_none());
                    here.filter(|(key, entry)| query.matches(key, &entry.record, now))
                        .for_each(|(key, entry)| least.show(key, &entry.record));
                }
                page.next = least.end().map(|end| listing::place(IN_TABLE, &end.encode()));
                page.records.extend(least.found);
                if is_all_here || page.next.is_some() {
                    return Ok(page);
                }
                &[]
            }
            [ON_DISK, after @ ..] if record::is_record(after) => after,
            _ => return Err(listing::no_place()),
        };
        self.add_from_disk(&mut page, query, after.to_vec(), now)?;
        Ok(page)
    }

    fn add_from_disk(
        &self,
        page: &mut RecordPage,
        query: &RecordQuery,
        mut after: Vec<u8>,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        let (limit, mut left) = (listing::limit(query), LOOK_AT);
        while left > 0 && page.records.len() < limit {
            let entries = self.on_disk(|disk| disk.scan(&[RECORD], &after, left))?;
            // One that is only short is not the last.
            if entries.is_empty() {
                return Ok(());
            }
            left = left.saturating_sub(entries.len());
            for (place, value) in entries {
                if page.records.len() >= limit {
                    break;
                }
                page.records.extend(self.listed(query, &place, &value, now)?);
                after.clear();
                after.extend_from_slice(&place);
            }
        }
        page.next = Some(listing::place(ON_DISK, &after));
        Ok(())
    }

    /// What a list shows of an entry of the disk.
    fn listed(
        &self,
        query: &RecordQuery,
        place: &[u8],
        value: &[u8],
        now: Timestamp,
    ) -> Result<Option<(DedupKey, Record)>, StoreError> {
        let Kind::Record(key) = record::kind(place) else { return Ok(None) };
        let Some(key) = DedupKey::decode(key) else { return Ok(None) };
        // What the disk has of such a key is old, or not durable yet.
        let found = match self.table.lock(&key).get(&key) {
            Some(entry) => entry.on_disk.map(|_| (entry.record.clone(), 0)),
            None => parts::decode(value),
        };
        let Some((record, parts)) = found.filter(|(record, _)| query.matches(&key, record, now)) else {
            return Ok(None);
        };
        Ok(self.with_len(&key, record, parts)?.map(|record| (key, record)))
    }

    fn one(&self, key: &DedupKey) -> Result<Option<Record>, StoreError> {
        let shard = self.table.lock(key);
        if let Some(entry) = shard.get(key) {
            return Ok(Some(entry.record.clone()));
        }
        let value = self.on_disk(|disk| disk.get(&record::record_key(key)))?;
        let found = value.as_deref().and_then(parts::decode);
        found.map_or(Ok(None), |(record, parts)| self.with_len(key, record, parts))
    }

    /// Says how long a result in parts is, for which the last is enough. `None` when that is gone.
    fn with_len(&self, key: &DedupKey, mut record: Record, parts: u8) -> Result<Option<Record>, StoreError> {
        if let Some(last) = parts.checked_sub(1)
            && let Phase::Completed(Outcome { result, .. }) = &mut record.phase
        {
            let Some(part) = self.on_disk(|disk| disk.get(&record::part_key(key, last)))? else {
                return Ok(None);
            };
            *result = StoredResult::NotKept { len: (usize::from(last) * PART + part.len()) as u64 };
        }
        Ok(Some(record))
    }
}
