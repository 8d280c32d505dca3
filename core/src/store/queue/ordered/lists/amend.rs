//! Finds an accepted entry by its ID, and removes or reschedules it.

use bytes::Bytes;

use super::super::layout::{self, BLOCKED, DELAYED, READY, Row, Rows};
use super::super::{Result, note};
use super::{MAX_ROWS_PER_STEP, QueueLists};
use crate::clock::Timestamp;
use crate::store::queue::{AmendRequest, Amendment, Wake};

impl QueueLists {
    /// Returns the entry's list, key and row.
    fn find(&self, rows: &mut dyn Rows, request: &AmendRequest) -> Result<Option<(u8, Vec<u8>, Row)>> {
        let Some((_, [due, number, order])) = note::read(rows, request.id)? else { return Ok(None) };
        let is_wanted = |row: &Row| row.has_note && row.id == request.id;
        for (list, parts) in [(DELAYED, &[due, number][..]), (READY, &[number]), (BLOCKED, &[order, number])]
        {
            let key = self.keys.key(list, parts);
            if let Some(row) = Row::get(rows, &key)?.filter(is_wanted) {
                return Ok(Some((list, key, row)));
            }
        }
        // The stored hint is missing or outdated.
        for (list, parts) in [(BLOCKED, &[request.order][..]), (DELAYED, &[]), (READY, &[]), (BLOCKED, &[])] {
            let prefix = self.keys.key(list, parts);
            let mut after = Some(Bytes::new());
            while let Some(start) = after.take() {
                for (key, value) in rows.scan(&prefix, &start, MAX_ROWS_PER_STEP)? {
                    let row = Row::read(&value)?;
                    if is_wanted(&row) {
                        note::set_hint(rows, row.id, [row.at.as_micros(), layout::number(&key), row.order])?;
                        return Ok(Some((list, key.to_vec(), row)));
                    }
                    after = Some(key);
                }
            }
        }
        Ok(None)
    }

    pub(crate) fn contains(&self, rows: &mut dyn Rows, request: &AmendRequest) -> Result<bool> {
        Ok(self.find(rows, request)?.is_some())
    }

    pub(crate) fn amend(
        &mut self,
        rows: &mut dyn Rows,
        request: &AmendRequest,
        now: Timestamp,
    ) -> Result<()> {
        let Some((list, key, mut row)) = self.find(rows, request)? else { return Ok(()) };
        let number = layout::number(&key);
        match list {
            READY => self.remove_ready(rows, number),
            BLOCKED => {
                // The key's delay belongs to its first entry.
                if self.blocked.get(row.order).is_some_and(|key| key.first == number) {
                    self.wake(rows, &Wake::Keys(vec![row.order]), now)?;
                }
                self.remove_blocked(rows, row.order, number)?;
            }
            _ => self.remove_delayed(rows, key)?,
        }
        match request.amendment {
            Amendment::Cancel { .. } => {
                self.subtract_waiting(row.len);
                rows.set(layout::note_key(row.id), None);
                self.keys.remove_body(rows, &row);
                Ok(())
            }
            Amendment::Reschedule { delay } => {
                row.at = now.after(delay);
                let number = self.next_number();
                note::set_hint(rows, row.id, [row.at.as_micros(), number, row.order])?;
                self.put_ready_or_delayed(rows, number, &row, now)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use super::*;
    use crate::message::id::{DedupKey, MessageId, Scope};
    use crate::store::queue::{Entry, EntryId, Progress, QueueName};

    #[test]
    fn entries_of_an_earlier_version_are_found_without_a_hint() {
        let queue = QueueName::new("q").unwrap();
        let now = Timestamp::MIN;
        let mut lists = QueueLists::new(&queue);
        let mut rows = BTreeMap::new();
        let ids = [0, 1, 2, 3].map(|byte| EntryId::from_bytes([byte; 16]));
        for (id, delay) in ids.into_iter().zip([0, 0, 5, 9].map(Duration::from_secs)) {
            let entry = Entry { queue: queue.clone(), id, order: 1, delay, body: vec![0; 20_000].into() };
            lists.push(&mut rows, &entry, true, now).unwrap();
            rows.set(layout::note_key(id), Some(layout::encode(&Progress::default(), &[]).unwrap()));
        }
        for id in ids.into_iter().rev() {
            let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new("k").unwrap());
            let amendment = Amendment::Cancel { retention: Duration::ZERO };
            lists
                .amend(&mut rows, &AmendRequest { key, queue: queue.clone(), id, order: 1, amendment }, now)
                .unwrap();
        }
        assert!(rows.is_empty() && lists.is_empty() && lists.next_due.is_none());
    }
}
