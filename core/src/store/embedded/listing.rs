//! Implements `list_records` for the embedded store. It first lists the keys that exist only in the in-memory key
//! table, and then the keys on disk, in the database's order.
//!
//! A key that has any record on disk is listed in the second phase. It therefore appears on exactly one page, even if
//! an operator's write temporarily moves it into the key table. The exception is a query for claimed keys, which
//! needs only the first phase.

use std::sync::Arc;

use super::chunks::CHUNK_LEN;
use super::encoding::{self, KeyKind, RECORD};
use super::key_table::TableEntry;
use super::shared_state::SharedState;
use crate::claim::{Phase, Record};
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::outcome::{Outcome, StoredResult};
use crate::store::pagination::{self, PageCollector};
use crate::store::{RecordPage, RecordQuery, State};

/// The first byte of a cursor, which selects the phase to continue in.
const IN_TABLE: u8 = b't';
const ON_DISK: u8 = b'd';

/// The maximum number of on-disk records that one call scans. Each record can have up to 8 KiB.
const MAX_SCANNED: usize = 4096;

/// Returns one page of records. The scan reads files, so it runs on a blocking thread.
pub(super) async fn list(shared: &Arc<SharedState>, query: RecordQuery) -> Result<RecordPage, StoreError> {
    let shared = Arc::clone(shared);
    tokio::task::spawn_blocking(move || shared.page(&query)).await.map_err(|error| {
        StoreError::new(StoreErrorKind::Unavailable, "the records could not be listed").with_source(error)
    })?
}

impl SharedState {
    fn page(&self, query: &RecordQuery) -> Result<RecordPage, StoreError> {
        self.check_usable()?;
        let now = self.time.now();
        let mut page = RecordPage::default();
        if let Some(page) = self.look_up_id(query, now)? {
            return Ok(page);
        }
        let after = match query.after.as_deref().unwrap_or(&[IN_TABLE]) {
            [IN_TABLE, after @ ..] => {
                // Claims to run a handler are never written to the database, so the table has all keys in these
                // states.
                let table_only = matches!(query.state, Some(State::InProgress | State::Interrupted));
                let mut collector = PageCollector::new(after, pagination::limit(query))?;
                for shard in self.table.shards() {
                    let in_table = shard.iter().filter(|(_, entry)| table_only || !self.is_on_disk(entry));
                    in_table
                        .filter(|(key, entry)| query.matches(key, &entry.record, now))
                        .for_each(|(key, entry)| collector.offer(key, &entry.record));
                }
                page.next =
                    collector.last_key_if_full().map(|last| pagination::cursor(IN_TABLE, &last.encode()));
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

    fn is_on_disk(&self, entry: &TableEntry) -> bool {
        entry.on_disk.is_some_and(|stored| !self.is_purged(stored))
    }

    /// Looks up the query's ID in each scope. Returns `None` if it has no ID, or if that would take several pages.
    fn look_up_id(&self, query: &RecordQuery, now: Timestamp) -> Result<Option<RecordPage>, StoreError> {
        let Some(id) = &query.id else { return Ok(None) };
        let scopes = match &query.scope {
            Some(scope) => Some(vec![scope.clone()]),
            None => self.counts.scopes(MAX_SCANNED).filter(|_| query.after.is_none()),
        };
        let Some(mut scopes) = scopes else { return Ok(None) };
        scopes.sort_unstable();
        let mut page = RecordPage::default();
        for scope in scopes {
            let key = DedupKey::new(scope, id.clone());
            let record = self.get_for_listing(&key)?.filter(|record| query.matches(&key, record, now));
            page.records.extend(record.map(|record| (key, record)));
        }
        Ok((page.records.len() <= pagination::limit(query)).then_some(page))
    }

    fn add_from_disk(
        &self,
        page: &mut RecordPage,
        query: &RecordQuery,
        mut after: Vec<u8>,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        let limit = pagination::limit(query);
        let mut remaining = MAX_SCANNED;
        while remaining > 0 && page.records.len() < limit {
            let entries = self.read_disk(|disk| disk.scan(&[RECORD], &after, remaining))?;
            // Only an empty page marks the end. A short page does not.
            if entries.is_empty() {
                return Ok(());
            }
            remaining = remaining.saturating_sub(entries.len());
            for (disk_key, value) in entries {
                if page.records.len() >= limit {
                    break;
                }
                page.records.extend(self.record_to_list(query, &disk_key, &value, now)?);
                after.clear();
                after.extend_from_slice(&disk_key);
            }
        }
        page.next = Some(pagination::cursor(ON_DISK, &after));
        Ok(())
    }

    /// Converts a database entry into the record to list, or returns `None` if it does not match the query.
    fn record_to_list(
        &self,
        query: &RecordQuery,
        disk_key: &[u8],
        value: &[u8],
        now: Timestamp,
    ) -> Result<Option<(DedupKey, Record)>, StoreError> {
        let KeyKind::Record(key) = encoding::kind(disk_key) else { return Ok(None) };
        let Some(key) = encoding::decode_key(key) else { return Ok(None) };
        // If the key is in the table, its record on disk is outdated or not durable yet.
        let found = match self.table.lock(&key).get(&key) {
            Some(entry) => self.is_on_disk(entry).then(|| (entry.record.clone(), 0)),
            None => self.decode_record(value),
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
        let value = self.read_disk(|disk| disk.get(&encoding::record_key(self.format, key)))?;
        let found = value.as_deref().and_then(|value| self.decode_record(value));
        found.map_or(Ok(None), |(record, chunks)| self.with_result_len(key, record, chunks))
    }

    /// Replaces a chunked result by its length, which takes reading only the last chunk. Returns `None` if that chunk
    /// no longer exists.
    fn with_result_len(
        &self,
        key: &DedupKey,
        mut record: Record,
        chunks: u8,
    ) -> Result<Option<Record>, StoreError> {
        if let Some(last) = chunks.checked_sub(1)
            && let Phase::Completed(Outcome { result, .. }) = &mut record.phase
        {
            let Some(chunk) = self.read_disk(|disk| disk.get(&encoding::chunk_key(key, last)))? else {
                return Ok(None);
            };
            *result = StoredResult::NotKept { len: (usize::from(last) * CHUNK_LEN + chunk.len()) as u64 };
        }
        Ok(Some(record))
    }
}
