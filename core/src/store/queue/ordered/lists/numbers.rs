//! Lists the numbers of a queue's dead letters, and reads dead letters by number.
//!
//! A database can't scan keys without loading their values, so a queue with many dead letters gets a bitmap of their
//! numbers. The first listing builds it, and from then on it changes in the same write as the dead letters.

use bytes::Bytes;

use super::QueueLists;
use crate::clock::Timestamp;
use crate::store::queue::ordered::Result;
use crate::store::queue::ordered::layout::{self, DEAD, DEAD_BITMAP, Row, Rows};
use crate::store::queue::{Listed, MAX_BYTES};

/// The size of one row of the bitmap, and the number of rows that one call reads.
const BLOCK_BYTES: usize = 64;
const BLOCK_BITS: u64 = 8 * BLOCK_BYTES as u64;
const MAX_BLOCKS: usize = 512;

/// The number of dead letters that one call scans. A queue with fewer gets no bitmap.
const MAX_SCANNED: usize = 2048;

impl QueueLists {
    /// Records that the dead letter `number` was added or removed, if the bitmap covers it.
    pub(super) fn mark_dead(&mut self, rows: &mut dyn Rows, number: u64, exists: bool) -> Result<()> {
        if number >= self.counters.bitmap_end {
            return Ok(());
        }
        let key = self.keys.key(DEAD_BITMAP, &[number / BLOCK_BITS]);
        let mut block = rows.get(&key)?.map_or_else(|| vec![0; BLOCK_BYTES], |block| block.to_vec());
        let byte = usize::try_from(number % BLOCK_BITS / 8).ok().and_then(|index| block.get_mut(index));
        let byte = byte.ok_or_else(layout::undecodable_error)?;
        let bit = 1 << (number % 8);
        *byte = if exists { *byte | bit } else { *byte & !bit };
        rows.set(key, block.iter().any(|byte| *byte != 0).then_some(block));
        if self.counters.dead.is_empty() {
            self.counters_mut().bitmap_end = 0;
        }
        Ok(())
    }

    pub(in crate::store::queue::ordered) fn dead_letter_numbers(
        &mut self,
        rows: &mut dyn Rows,
        from: u64,
    ) -> Result<Vec<u64>> {
        let end = self.counters.bitmap_end;
        let known = if from < end { self.read_bitmap(rows, from)? } else { Vec::new() };
        if !known.is_empty() || end == u64::MAX || self.counters.dead.is_empty() {
            return Ok(known);
        }
        let scanned = self.scan_from(rows, DEAD, from.max(end), MAX_SCANNED)?;
        let numbers: Vec<_> = scanned.iter().map(|(key, _)| layout::number(key)).collect();
        if from <= end && (end > 0 || self.counters.dead.values().sum::<u64>() >= MAX_SCANNED as u64) {
            if end == 0 {
                // A store can have an outdated bitmap, whose end is not recorded.
                for (block, _) in layout::all(rows, &self.keys.key(DEAD_BITMAP, &[]))? {
                    rows.set(self.keys.key(DEAD_BITMAP, &[layout::number(&block)]), None);
                }
            }
            self.counters_mut().bitmap_end = numbers.last().map_or(u64::MAX, |last| last.saturating_add(1));
            numbers.iter().try_for_each(|number| self.mark_dead(rows, *number, true))?;
        }
        Ok(numbers)
    }

    fn read_bitmap(&self, rows: &dyn Rows, from: u64) -> Result<Vec<u64>> {
        let mut numbers = Vec::new();
        let mut next = from / BLOCK_BITS;
        while numbers.is_empty()
            && let blocks = self.scan_from(rows, DEAD_BITMAP, next, MAX_BLOCKS)?
            && !blocks.is_empty()
        {
            for (key, block) in blocks {
                next = layout::number(&key) + 1;
                for (first, byte) in ((next - 1) * BLOCK_BITS..).step_by(8).zip(block) {
                    let set = (0..8).filter(|bit| (byte >> bit) & 1 == 1).map(|bit: u64| first + bit);
                    numbers.extend(set.filter(|number| *number >= from));
                }
            }
        }
        Ok(numbers)
    }

    fn scan_from(&self, rows: &dyn Rows, kind: u8, from: u64, limit: usize) -> Result<Vec<(Bytes, Bytes)>> {
        rows.scan(&self.keys.key(kind, &[]), &self.keys.key(kind, from.checked_sub(1).as_slice()), limit)
    }

    pub(in crate::store::queue::ordered) fn read_dead_letters(
        &self,
        rows: &dyn Rows,
        numbers: Vec<u64>,
        max_body_len: usize,
        now: Timestamp,
    ) -> Result<Vec<Option<Listed>>> {
        let mut found = Vec::new();
        let mut bytes = 0;
        for number in numbers {
            let Some(row) = Row::get(rows, &self.keys.key(DEAD, &[number]))? else {
                found.push(None);
                continue;
            };
            let body = self.keys.body_up_to(rows, &row, max_body_len)?;
            bytes += body.len();
            let Row { id, at, history, reason, .. } = row;
            found.push(Some(Listed { number, id, body, age: now.since(at), history, reason }));
            if bytes >= MAX_BYTES {
                break;
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
#[cfg(any(feature = "sled", feature = "fjall"))]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::claim::Fence;
    use crate::store::queue::ordered::layout::QueueCounters;
    use crate::store::queue::ordered::{QueueAccess, Queues};
    use crate::store::queue::{History, QueueName};
    use crate::store::system_tables::new_row;

    type Map = BTreeMap<Vec<u8>, Bytes>;

    fn queue() -> QueueName {
        QueueName::new("q").unwrap()
    }

    fn reopened<T>(rows: &mut Map, call: impl FnOnce(&mut QueueAccess<'_>) -> Result<T>) -> T {
        let queues = &mut Queues::open(rows, Fence::default()).unwrap();
        let mut access = QueueAccess { queues, rows, now: Timestamp::MIN };
        let result = call(&mut access).unwrap();
        access.save().unwrap();
        result
    }

    fn add(rows: &mut Map, count: usize) {
        for _ in 0..count {
            let entry = new_row(queue(), Bytes::new());
            reopened(rows, |access| access.push_dead_letter(entry, "row".into(), History::default()));
        }
    }

    fn pages(rows: &mut Map) -> Vec<Vec<u64>> {
        let mut pages = Vec::new();
        let mut from = 0;
        while let page = reopened(rows, |access| access.dead_letter_numbers(&queue(), from))
            && let Some(last) = page.last()
        {
            from = last + 1;
            pages.push(page);
        }
        pages
    }

    #[test]
    fn bitmap_follows_changes_while_it_is_built_and_leaves_with_the_last_dead_letter() {
        let rows = &mut Map::new();
        add(rows, 5000);
        reopened(rows, |access| access.dead_letter_numbers(&queue(), 0));
        reopened(rows, |access| access.remove_dead_letters(&queue(), (2000..3000).collect(), false));
        assert!(pages(rows).concat().into_iter().eq((1..2000).chain(3000..=5000)));
        add(rows, 1);
        assert!(pages(rows) == [Vec::from_iter((1..2000).chain(3000..=5001))]);
        reopened(rows, |access| access.remove_dead_letters(&queue(), (1..=5001).collect(), false));
        assert_eq!(rows.len(), 1);
    }

    #[test]
    fn bitmap_is_rebuilt_after_an_earlier_version_has_changed_the_queue() {
        let rows = &mut Map::new();
        add(rows, 5000);
        pages(rows);
        let key = layout::counters_key(&queue());
        let counters: QueueCounters = layout::decode(&rows[&key]).unwrap();
        rows.set(key, Some(layout::encode(&counters, &[]).unwrap()));
        reopened(rows, |access| access.remove_dead_letters(&queue(), (1..1000).collect(), false));
        add(rows, 999);
        for _ in 0..2 {
            assert!(pages(rows).concat().into_iter().eq(1000..6000));
        }
    }
}
