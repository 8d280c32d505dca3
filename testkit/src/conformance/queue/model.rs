//! Compares a queue with a model of one FIFO list per ordering key, for a random sequence of calls.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::time::Duration;

use einmal::store::queue::{EntryId, Taken, Verdict};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Fixture, Harness, MINUTE, dead_letter_verdict, entry, wait_verdict};

/// The entries that a relay has taken for a key are always a prefix of that key's list, and every entry is eventually
/// taken.
pub async fn any_sequence_of_calls_keeps_order_and_counts<H: Harness>(harness: &H) {
    let mut test = Fixture::open(harness).await;
    let mut random = StdRng::seed_from_u64(20);
    let mut lists = BTreeMap::<u64, VecDeque<EntryId>>::new();
    let mut dead = 0;
    for is_last in [false, false, true] {
        let holder = test.holder().await;
        let mut buffered = Vec::<Taken>::new();
        for step in 0.. {
            let is_ending = step >= 60;
            if is_ending && (!is_last || lists.values().all(VecDeque::is_empty)) {
                break;
            }
            assert!(step < 1000, "entries are left that are never taken");
            let count = if is_ending { 0 } else { random.random_range(0..12) };
            let new: Vec<_> =
                (0..count).map(|_| entry(random.random_range(0..9_u64).pow(2) / 8, "a")).collect();
            new.iter().for_each(|entry| lists.entry(entry.order).or_default().push_back(entry.id));
            test.push(new).await;

            let limit = random.random_range(1..40);
            buffered.extend(test.queue().take(holder.take_request(&buffered, limit)).await.unwrap().entries);
            for (order, list) in &lists {
                let buffered_ids: Vec<_> = buffered
                    .iter()
                    .filter(|taken| taken.place.order == *order)
                    .map(|taken| taken.id)
                    .collect();
                assert!(list.iter().take(buffered_ids.len()).eq(&buffered_ids), "step {step}");
            }

            let mut verdicts = Vec::new();
            let mut blocked = HashSet::new();
            let mut dropped = HashSet::new();
            buffered.retain(|taken| {
                let order = taken.place.order;
                if blocked.contains(&order) {
                    return !dropped.contains(&order);
                }
                // 0 and 1 defer the entry, and 2 dead-letters it. 3 drops it without a verdict, 4 to 7 leave it in
                // the buffer, and any higher number confirms it.
                let choice = if is_ending { 99 } else { random.random_range(0..20) };
                match choice {
                    0 => verdicts.push((taken.place, wait_verdict(Duration::ZERO))),
                    1 => verdicts.push((taken.place, wait_verdict(MINUTE))),
                    2 => verdicts.push((taken.place, dead_letter_verdict("attempts"))),
                    3..8 => {}
                    _ => verdicts.push((taken.place, Verdict::Done)),
                }
                if choice == 2 || choice >= 8 {
                    lists.entry(order).or_default().pop_front();
                }
                dead += u64::from(choice == 2);
                blocked.extend((choice < 8).then_some(order));
                dropped.extend((choice < 4).then_some(order));
                (4..8).contains(&choice)
            });
            assert!(
                test.queue().finish(&holder.name, verdicts).await.unwrap().iter().all(|applied| *applied)
            );
            let counts = test.counts().await;
            let waiting = lists.values().map(VecDeque::len).sum::<usize>() as u64;
            assert_eq!((counts.waiting, counts.bytes, counts.dead_letters()), (waiting, waiting, dead));
            assert_eq!(counts.oldest.is_some(), waiting > 0);
            if step % 5 == 0 {
                test.advance(MINUTE).await;
            }
        }
        holder.release_shards().await;
        test = test.crash_if_durable().await;
    }
    assert_eq!(test.holder().await.take().await, []);
}
