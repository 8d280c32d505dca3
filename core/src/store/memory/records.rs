//! Lists the records of the in-memory store, shard by shard and in key order within each shard.

use super::{MemoryStore, lock};
use crate::error::StoreError;
use crate::store::pagination::{self, PageCollector};
use crate::store::{RecordPage, RecordQuery};

/// A call that has scanned this many records does not start another shard.
const MAX_SCANNED: usize = 50_000;

impl MemoryStore {
    pub(super) fn page(&self, query: &RecordQuery) -> Result<RecordPage, StoreError> {
        let (now, limit, mut page) = (self.time.now(), pagination::limit(query), RecordPage::default());
        if let Some(key) = pagination::exact_key(query) {
            let record = self.keys.lock(&key).record(&key).cloned();
            let record = record.filter(|record| query.matches(&key, record, now));
            page.records.extend(record.map(|record| (key, record)));
            return Ok(page);
        }
        let (first, mut after) = match query.after.as_deref() {
            None => (0, [].as_slice()),
            Some([shard, after @ ..]) if usize::from(*shard) < self.keys.shards.len() => (*shard, after),
            Some(_) => return Err(pagination::invalid_cursor()),
        };
        let mut scanned = 0;
        for (number, shard) in (0..=u8::MAX).zip(&self.keys.shards).skip(first.into()) {
            if scanned >= MAX_SCANNED {
                page.next = Some(pagination::cursor(number, &[]));
                break;
            }
            let mut collector = PageCollector::new(std::mem::take(&mut after), limit - page.records.len())?;
            for (key, entry) in &lock(shard).records {
                scanned += 1;
                if query.matches(key, &entry.record, now) {
                    collector.offer(key, &entry.record);
                }
            }
            page.next = collector.last_key_if_full().map(|last| pagination::cursor(number, &last.encode()));
            page.records.extend(collector.records);
            if page.next.is_some() {
                break;
            }
        }
        Ok(page)
    }
}
