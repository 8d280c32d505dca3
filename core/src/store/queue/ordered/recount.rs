//! Rebuilds the counters of all queues after importing an incomplete export, in which some rows may be missing.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Result;
use super::blocked::BlockedKey;
use super::layout::{self, BLOCKED, DEAD, DELAYED, KeyBuilder, QueueCounters, READY, Row, Rows};
use crate::clock::Timestamp;
use crate::store::queue::QueueName;
use crate::store::system_tables::INDEX_PREFIX;

/// Rebuilds the counters and the blocked keys from the rows. Removes entries that cannot be read completely, and
/// returns how many were removed. All blocked keys become due immediately.
pub(crate) fn recount(rows: &mut dyn Rows) -> Result<u64> {
    let mut all_counters = BTreeMap::<QueueName, QueueCounters>::new();
    let mut blocked_keys = BTreeMap::<Vec<u8>, BlockedKey>::new();
    let mut after = Bytes::new();
    let mut removed = 0;
    while let page = rows.scan(&[layout::PREFIX], &after, 1000)?
        && let Some((last, _)) = page.last()
    {
        after = last.clone();
        for (key, value) in page {
            let parsed = KeyBuilder::parse(&key);
            // The numbers of lost entries can be assigned again, which would make their summaries wrong.
            if parsed.as_ref().is_some_and(|(queue, _)| queue.as_str().starts_with(INDEX_PREFIX)) {
                rows.set(key.to_vec(), None);
                continue;
            }
            if key.starts_with(&layout::COUNTERS_PREFIX) || matches!(parsed, Some((_, layout::BLOCKED_KEY))) {
                rows.set(key.to_vec(), None);
            }
            let Some((queue, kind @ (BLOCKED | DELAYED | READY | DEAD))) = parsed else { continue };
            let keys = KeyBuilder::new(&queue);
            let number = layout::number(&key);
            let Ok(row) = Row::read(&value).and_then(|row| keys.body(rows, &row).map(|_| row)) else {
                rows.set(key.to_vec(), None);
                removed += 1;
                continue;
            };
            let counters = all_counters.entry(queue).or_default();
            // An entry's number never decreases, so new entries cannot collide with the chunks of existing entries.
            counters.last = counters.last.max(number);
            if kind == DEAD {
                *counters.dead.entry(row.reason.unwrap_or_default()).or_default() += 1;
                counters.dead_bytes = counters.dead_bytes.saturating_add(row.len);
                continue;
            }
            counters.waiting += 1;
            counters.bytes = counters.bytes.saturating_add(row.len);
            counters.ready += u64::from(kind == READY);
            if kind == BLOCKED {
                let blocked_key = BlockedKey { until: Timestamp::MIN, first: number, entries: 0 };
                blocked_keys
                    .entry(keys.key(layout::BLOCKED_KEY, &[row.order]))
                    .or_insert(blocked_key)
                    .entries += 1;
            }
        }
    }
    for (key, blocked_key) in blocked_keys {
        rows.set(key, Some(layout::encode(&blocked_key, &[])?));
    }
    for (queue, counters) in all_counters {
        rows.set(layout::counters_key(&queue), Some(layout::encode(&counters, &[])?));
    }
    Ok(removed)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::claim::{Fence, Token};
    use crate::store::queue::ordered::{QueueAccess, Queues};
    use crate::store::queue::{Entry, EntryId, History, Take, Taken, Verdict};

    fn take(access: &mut QueueAccess<'_>, queue: &QueueName) -> Vec<Taken> {
        let held = access.hold(Token::from_bytes([0; 16]), vec![(queue.clone(), Duration::MAX)]).unwrap();
        let shards = vec![held[0].leases[0].shard];
        access
            .take(&Take { queue: queue.clone(), shards, skip: Vec::new(), limit: 100, bytes: usize::MAX })
            .unwrap()
            .entries
    }

    #[test]
    fn impossible_lengths_do_not_overflow_the_counters() {
        let queue = QueueName::new("q").unwrap();
        let mut rows = BTreeMap::new();
        let keys = KeyBuilder::new(&queue);
        let id = EntryId::from_bytes([0; 16]);
        let entry = Entry { queue, id, order: 1, delay: Duration::ZERO, body: Bytes::new() };
        for (kind, number) in [(READY, 1), (READY, 2), (DEAD, 3), (DEAD, 4)] {
            let mut row = keys.row(&mut rows, &entry, number, Timestamp::MIN);
            row.len = u64::MAX;
            row.put(&mut rows, keys.key(kind, &[number])).unwrap();
        }
        assert_eq!(recount(&mut rows).unwrap(), 0);
    }

    #[test]
    fn after_losing_any_row_the_remaining_entries_are_delivered() {
        let queue = QueueName::new("q").unwrap();
        let mut intact = BTreeMap::new();
        let now = Timestamp::from_micros(1);
        let mut access = QueueAccess { queues: &mut Queues::default(), rows: &mut intact, now };
        let entry = |(order, len, delay): (u64, usize, u64)| Entry {
            queue: queue.clone(),
            id: EntryId::from_bytes([0; 16]),
            order,
            delay: Duration::from_secs(delay),
            body: vec![0; len].into(),
        };
        let entries = [(1, 1, 0), (2, 1, 0), (1, 20_000, 0), (3, 20_000, 0), (3, 1, 0), (4, 1, 5)].map(entry);
        access.attach(Vec::from(entries).into()).unwrap();
        let taken = take(&mut access, &queue);
        let history = History::default();
        let wait = Verdict::Wait { delay: Duration::from_secs(5), history: history.clone() };
        let dead_letter = Verdict::Bury { reason: "attempts".to_owned(), history };
        access.finish(&queue, vec![(taken[0].place, wait), (taken[1].place, dead_letter)]).unwrap();
        take(&mut access, &queue);
        access.save().unwrap();

        for missing in intact.keys() {
            let mut rows = intact.clone();
            rows.remove(missing);
            recount(&mut rows).unwrap();
            let queues = &mut Queues::open(&rows, Fence::default()).unwrap();
            let mut access = QueueAccess { queues, rows: &mut rows, now: now.after(Duration::from_secs(5)) };
            let counts = access.stats().unwrap().remove(0);
            let taken = take(&mut access, &queue);
            let is_entry_row =
                KeyBuilder::parse(missing).is_some_and(|(_, kind)| kind != layout::BLOCKED_KEY);
            assert_eq!(counts.waiting + counts.dead_letters(), 6 - u64::from(is_entry_row), "{missing:?}");
            assert_eq!(taken.len() as u64, counts.waiting, "{missing:?}");
            access.finish(&queue, taken.iter().map(|taken| (taken.place, Verdict::Done)).collect()).unwrap();
            assert!(access.stats().unwrap().iter().all(|counts| counts.waiting == 0 && counts.bytes == 0));
        }
    }
}
