//! Lists: part by part, and in each by the order of the keys.

use super::{MemoryStore, lock};
use crate::error::StoreError;
use crate::store::listing::{self, Least};
use crate::store::{RecordPage, RecordQuery};

/// A call that has looked at so many records begins no further part.
const ENOUGH: usize = 50_000;

impl MemoryStore {
    pub(super) fn page(&self, query: &RecordQuery) -> Result<RecordPage, StoreError> {
        let (now, limit, mut page) = (self.time.now(), listing::limit(query), RecordPage::default());
        if let Some(key) = listing::only_key(query) {
            let record = self.keys.lock(&key).record(&key).cloned();
            let record = record.filter(|record| query.matches(&key, record, now));
            page.records.extend(record.map(|record| (key, record)));
            return Ok(page);
        }
        let (first, mut after) = match query.after.as_deref() {
            None => (0, [].as_slice()),
            Some([part, after @ ..]) if usize::from(*part) < self.keys.parts.len() => (*part, after),
            Some(_) => return Err(listing::no_place()),
        };
        let mut looked_at = 0;
        for (number, part) in (0..=u8::MAX).zip(&self.keys.parts).skip(first.into()) {
            if looked_at >= ENOUGH {
                page.next = Some(listing::place(number, &[]));
                break;
            }
            let mut least = Least::new(std::mem::take(&mut after), limit - page.records.len())?;
            for (key, entry) in &lock(part).records {
                looked_at += 1;
                if query.matches(key, &entry.record, now) {
                    least.show(key, &entry.record);
                }
            }
            page.next = least.end().map(|end| listing::place(number, &end.encode()));
            page.records.extend(least.found);
            if page.next.is_some() {
                break;
            }
        }
        Ok(page)
    }
}
