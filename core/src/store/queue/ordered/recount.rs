//! Counts queues anew, from rows of which some may be missing: those of an export that is not whole.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Result;
use super::aside::Wait;
use super::layout::{self, ASIDE, DEAD, DELAYED, Keys, READY, Row, Rows, State};
use crate::clock::Timestamp;
use crate::store::queue::QueueName;

/// Entries that can't be read whole are removed; says how many. Keys that are aside are due at once.
pub(crate) fn recount(rows: &mut dyn Rows) -> Result<u64> {
    let (mut states, mut waits) = (BTreeMap::<QueueName, State>::new(), BTreeMap::<Vec<u8>, Wait>::new());
    let (mut after, mut removed) = (Bytes::new(), 0);
    while let page = rows.scan(&[layout::PREFIX], &after, 1000)?
        && let Some((last, _)) = page.last()
    {
        after = last.clone();
        for (key, value) in page {
            let of_queue = Keys::parse(&key);
            if key.starts_with(&layout::STATES) || matches!(of_queue, Some((_, layout::WAIT))) {
                rows.set(key.to_vec(), None);
            }
            let Some((queue, kind @ (ASIDE | DELAYED | READY | DEAD))) = of_queue else { continue };
            let (keys, number) = (Keys::of(&queue), layout::number(&key));
            let Ok(row) = Row::read(&value).and_then(|row| keys.body(rows, &row).map(|_| row)) else {
                rows.set(key.to_vec(), None);
                removed += 1;
                continue;
            };
            let state = states.entry(queue).or_default();
            // An entry's number only grows, so this is above that of any part that is still needed.
            state.last = state.last.max(number);
            if kind == DEAD {
                *state.dead.entry(row.reason.unwrap_or_default()).or_default() += 1;
                state.dead_bytes += row.len;
                continue;
            }
            state.waiting += 1;
            state.bytes += row.len;
            state.ready += u64::from(kind == READY);
            if kind == ASIDE {
                let wait = Wait { until: Timestamp::MIN, first: number, entries: 0 };
                waits.entry(keys.key(layout::WAIT, &[row.order])).or_insert(wait).entries += 1;
            }
        }
    }
    for (key, wait) in waits {
        rows.set(key, Some(layout::encode(&wait, &[])?));
    }
    for (queue, state) in states {
        rows.set(layout::state_key(&queue), Some(layout::encode(&state, &[])?));
    }
    Ok(removed)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::claim::{Fence, Token};
    use crate::store::queue::ordered::{Access, Queues};
    use crate::store::queue::{Entry, EntryId, History, Take, Taken, Verdict};

    fn take(access: &mut Access<'_>, queue: &QueueName) -> Vec<Taken> {
        let held = access.hold(Token::from_bytes([0; 16]), vec![(queue.clone(), Duration::MAX)]).unwrap();
        let shards = vec![held[0].leases[0].shard];
        access
            .take(&Take { queue: queue.clone(), shards, skip: Vec::new(), limit: 100, bytes: usize::MAX })
            .unwrap()
            .entries
    }

    #[test]
    fn whichever_row_is_missing_the_rest_is_delivered() {
        let (queue, mut whole, now) =
            (QueueName::new("q").unwrap(), BTreeMap::new(), Timestamp::from_micros(1));
        let mut access = Access { queues: &mut Queues::default(), rows: &mut whole, now };
        let entry = |(order, len, delay): (u64, usize, u64)| Entry {
            queue: queue.clone(),
            id: EntryId::from_bytes([0; 16]),
            order,
            delay: Duration::from_secs(delay),
            body: vec![0; len].into(),
        };
        let entries = [(1, 1, 0), (2, 1, 0), (1, 20_000, 0), (3, 20_000, 0), (3, 1, 0), (4, 1, 5)].map(entry);
        access.attach(Vec::from(entries).into()).unwrap();
        let (taken, history) = (take(&mut access, &queue), History::default());
        let wait = Verdict::Wait { delay: Duration::from_secs(5), history: history.clone() };
        let bury = Verdict::Bury { reason: "attempts".to_owned(), history };
        access.finish(&queue, vec![(taken[0].place, wait), (taken[1].place, bury)]).unwrap();
        take(&mut access, &queue);
        access.save().unwrap();

        for missing in whole.keys() {
            let mut rows = whole.clone();
            rows.remove(missing);
            recount(&mut rows).unwrap();
            let queues = &mut Queues::open(&rows, Fence::default()).unwrap();
            let mut access = Access { queues, rows: &mut rows, now: now.after(Duration::from_secs(5)) };
            let (counts, taken) = (access.look().unwrap().remove(0), take(&mut access, &queue));
            let is_of_an_entry = Keys::parse(missing).is_some_and(|(_, kind)| kind != layout::WAIT);
            assert_eq!(counts.waiting + counts.dead_letters(), 6 - u64::from(is_of_an_entry), "{missing:?}");
            assert_eq!(taken.len() as u64, counts.waiting, "{missing:?}");
            access.finish(&queue, taken.iter().map(|taken| (taken.place, Verdict::Done)).collect()).unwrap();
            assert!(access.look().unwrap().iter().all(|counts| counts.waiting == 0 && counts.bytes == 0));
        }
    }
}
