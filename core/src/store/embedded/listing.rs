//! Lists: first the keys that only the table has, then those of the disk, in the database's order.
//!
//! A key is listed with the disk's as soon as the disk has any record of it. So it is on one page, also when an
//! operator's write takes it into the table for a while.

use std::sync::Arc;

use super::chunks::{self, CHUNK};
use super::encoding::{self, KeyKind, RECORD};
use super::shared_state::SharedState;
use crate::claim::{Phase, Record};
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::outcome::{Outcome, StoredResult};
use crate::store::pagination::{self, PageCollector};
use crate::store::{RecordPage, RecordQuery, State};

/// The first byte of a page's place.
const IN_TABLE: u8 = b't';
const ON_DISK: u8 = b'd';

/// How many records of the disk a call looks at. Each can have 8 KiB.
const MAX_SCANNED: usize = 4096;

/// Not on the caller's thread: it reads files.
pub(super) async fn list(shared: &Arc<SharedState>, query: RecordQuery) -> Result<RecordPage, StoreError> {
    let shared = Arc::clone(shared);
    tokio::task::spawn_blocking(move || shared.page(&query)).await.map_err(|error| {
        StoreError::new(StoreErrorKind::Unavailable, "the records could not be listed").with_source(error)
    })?
}

impl SharedState {
    fn page(&self, query: &RecordQuery) -> Result<RecordPage, StoreError> {
        self.check()?;
        let (now, mut page) = (self.time.now(), RecordPage::default());
        if let Some(key) = pagination::exact_key(query) {
            let record = self.get_for_listing(&key)?.filter(|record| query.matches(&key, record, now));
            page.records.extend(record.map(|record| (key, record)));
            return Ok(page);
        }
        let after = match query.after.as_deref().unwrap_or(&[IN_TABLE]) {
            [IN_TABLE, after @ ..] => {
                // A claim to run is never written.
                let table_only = matches!(query.state, Some(State::InProgress | State::Interrupted));
                let mut collector = PageCollector::new(after, pagination::limit(query))?;
                for shard in self.table.shards() {
                    let in_table = shard.iter().filter(|(_, entry)| table_only || entry.on_disk.is_none());
                    in_table.filter(|(key, entry)| query.matches(key, &entry.record, now))
                        .for_each(|(key, entry)| collector.offer(key, &entry.record));
                }
                page.next = collector.last_key_if_full().map(|last| pagination::cursor(IN_TABLE, &last.encode()));
                page.records.extend(collector.records);
                if table_only || page.next.is_some() {
                    return Ok(page);
                }
                &[]
            }
            [ON_DISK, after @ ..] if encoding::is_record(after) => after,
            _ => return Err(pagination::invalid_cursor()),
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
        let (limit, mut remaining) = (pagination::limit(query), MAX_SCANNED);
        while remaining > 0 && page.records.len() < limit {
            let entries = self.read_disk(|disk| disk.scan(&[RECORD], &after, remaining))?;
            // One that is only short is not the last.
            if entries.is_empty() {
                return Ok(());
            }
            remaining = remaining.saturating_sub(entries.len());
            for (disk_key, value) in entries {
                if page.records.len() >= limit {
                    break;
                }
                page.records.extend(self.listed(query, &disk_key, &value, now)?);
                after.clear();
                after.extend_from_slice(&disk_key);
            }
        }
        page.next = Some(pagination::cursor(ON_DISK, &after));
        Ok(())
    }

    /// What a list shows of an entry of the disk.
    fn listed(
        &self,
        query: &RecordQuery,
        disk_key: &[u8],
        value: &[u8],
        now: Timestamp,
    ) -> Result<Option<(DedupKey, Record)>, StoreError> {
        let KeyKind::Record(key) = encoding::kind(disk_key) else { return Ok(None) };
        let Some(key) = DedupKey::decode(key) else { return Ok(None) };
        // What the disk has of such a key is old, or not durable yet.
        let found = match self.table.lock(&key).get(&key) {
            Some(entry) => entry.on_disk.map(|_| (entry.record.clone(), 0)),
            None => chunks::decode(value),
        };
        let Some((record, chunks)) = found.filter(|(record, _)| query.matches(&key, record, now)) else {
            return Ok(None);
        };
        Ok(self.with_result_len(&key, record, chunks)?.map(|record| (key, record)))
    }

    fn get_for_listing(&self, key: &DedupKey) -> Result<Option<Record>, StoreError> {
        let shard = self.table.lock(key);
        if let Some(entry) = shard.get(key) {
            return Ok(Some(entry.record.clone()));
        }
        let value = self.read_disk(|disk| disk.get(&encoding::record_key(key)))?;
        let found = value.as_deref().and_then(chunks::decode);
        found.map_or(Ok(None), |(record, chunks)| self.with_result_len(key, record, chunks))
    }

    /// Says how long a result in parts is, for which the last is enough. `None` when that is gone.
    fn with_result_len(&self, key: &DedupKey, mut record: Record, chunks: u8) -> Result<Option<Record>, StoreError> {
        if let Some(last) = chunks.checked_sub(1)
            && let Phase::Completed(Outcome { result, .. }) = &mut record.phase
        {
            let Some(chunk) = self.read_disk(|disk| disk.get(&encoding::chunk_key(key, last)))? else {
                return Ok(None);
            };
            *result = StoredResult::NotKept { len: (usize::from(last) * CHUNK + chunk.len()) as u64 };
        }
        Ok(Some(record))
    }
}
