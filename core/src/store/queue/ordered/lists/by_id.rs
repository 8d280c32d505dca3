//! Finds the waiting entries whose IDs are indexed, which are the jobs that were stored with a transaction.

use std::time::Duration;

use bytes::Bytes;

use super::super::Result;
use super::super::layout::{self, BLOCKED, BY_ID, DELAYED, READY, Row, Rows};
use super::QueueLists;
use crate::clock::Timestamp;
use crate::store::queue::{EntryId, Listed};

impl QueueLists {
    fn id_prefix(&self, id: EntryId) -> Vec<u8> {
        [&self.keys.key(BY_ID, &[]), id.as_bytes().as_slice()].concat()
    }

    fn id_key(&self, id: EntryId, number: u64) -> Vec<u8> {
        [self.id_prefix(id).as_slice(), &number.to_be_bytes()].concat()
    }

    pub(super) fn index(&self, rows: &mut dyn Rows, number: u64, row: &Row<impl AsRef<[u8]>>) -> Result<()> {
        if row.is_indexed() {
            let location = layout::encode(&[row.at.as_micros(), row.order], &[])?;
            rows.set(self.id_key(row.id, number), Some(location));
        }
        Ok(())
    }

    pub(super) fn unindex(&self, rows: &mut dyn Rows, number: u64, row: &Row) {
        if row.is_indexed() {
            rows.set(self.id_key(row.id, number), None);
        }
    }

    pub(crate) fn next_with_id(
        &self,
        rows: &dyn Rows,
        id: EntryId,
        after: u64,
        now: Timestamp,
    ) -> Result<Option<(Listed, Duration)>> {
        let prefix = self.id_prefix(id);
        let mut after = Bytes::from(self.id_key(id, after));
        // The import of a damaged export can leave a row of the index without its entry.
        while let Some((key, location)) = rows.scan(&prefix, &after, 1)?.pop() {
            let number = layout::number(&key);
            let ([due, order], _) = layout::split::<[u64; 2]>(&location)?;
            for (list, parts) in
                [(DELAYED, &[due, number][..]), (READY, &[number]), (BLOCKED, &[order, number])]
            {
                if let Some(row) = Row::get(rows, &self.keys.key(list, parts))?.filter(|row| row.id == id) {
                    let body = self.keys.body(rows, &row)?;
                    let Row { at, history, .. } = row;
                    let listed = Listed { number, id, body, age: now.since(at), history, reason: None };
                    return Ok(Some((listed, at.since(now))));
                }
            }
            after = key;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::claim::Fence;
    use crate::store::queue::{DelayEnd, EndDelayRequest, Entry, QueueName, Shard, Take, Verdict};

    #[test]
    fn entries_leave_no_row_in_the_index() {
        let queue = QueueName::new("q").unwrap();
        let mut lists = QueueLists::new(&queue);
        let mut rows = BTreeMap::new();
        let id = EntryId::from_bytes([0; 16]).indexed();
        for delay in [0, 5, 90].map(Duration::from_secs) {
            let entry = Entry { queue: queue.clone(), id, order: 1, delay, body: Bytes::new() };
            lists.push(&mut rows, &entry, false, Timestamp::MIN).unwrap();
        }
        let now = Timestamp::MIN.after(Duration::from_secs(10));
        let take = Take { queue: queue.clone(), shards: vec![], skip: vec![], limit: 9, bytes: usize::MAX };
        let shard = Shard { number: 0, fence: Fence::default() };
        for taken in lists.take(&mut rows, &take, shard, now).unwrap().entries {
            lists.finish(&mut rows, taken.place, Verdict::Done, now).unwrap();
        }
        let (Listed { number, .. }, remaining) = lists.next_with_id(&rows, id, 0, now).unwrap().unwrap();
        let request = EndDelayRequest { queue, number, order: 1, remaining, end: DelayEnd::Remove };
        assert!(lists.end_delay(&mut rows, request, now).unwrap());
        assert!(rows.is_empty(), "{rows:?}");
    }
}
