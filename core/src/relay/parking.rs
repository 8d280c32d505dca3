//! Keeps the backlogs of addresses out of the read-ahead buffer.
//!
//! The store knows ordering keys but not addresses, so it can't pass over an address's backlog. Instead, a head that
//! won't start soon is parked: its key is blocked in the store for a while. The relay remembers the entry and wakes
//! it, with a delay of zero, as soon as the address can use it. The first delay matters only if the relay goes away.

use std::collections::BTreeMap;
use std::time::Duration;

use super::chain::LoadedEntry;
use crate::store::queue::{EntryLocation, History, Shard, Verdict};

const MIN_DELAY: Duration = Duration::from_secs(5);
/// Each parked entry adds this to the delay, so that about 200 entries a second return by themselves.
const DELAY_PER_ENTRY: Duration = Duration::from_millis(5);
/// The maximum number of remembered entries. Any others return when their delay has passed.
const MAX_REMEMBERED: usize = 250_000;
/// A due entry that the store has not returned after this time is forgotten, because it may no longer exist.
const RETURN_TIMEOUT: Duration = Duration::from_secs(2);

struct Parked {
    place: EntryLocation,
    history: History,
    bytes: usize,
    due_at: Duration,
}

/// The entries of one address that wait in the store, by their numbers.
#[derive(Default)]
pub(super) struct Parking {
    parked: BTreeMap<u64, Parked>,
    /// The entries that found the address unavailable since its last confirmation.
    postponed: BTreeMap<u64, Parked>,
    /// The highest number whose backoff a recovery has ended. This happens only once for an entry, because the entry
    /// itself may be the cause of the errors.
    recovered_up_to: Option<u64>,
}

/// Returns the delay for the next entry, if `total` entries are already parked. Delays end at multiples of
/// [`MIN_DELAY`], so that the entries return in batches instead of causing one store call each.
pub(super) fn delay(total: usize, now: Duration) -> Duration {
    let due_at = now + MIN_DELAY + DELAY_PER_ENTRY * u32::try_from(total).unwrap_or(u32::MAX);
    Duration::from_secs(due_at.as_secs().next_multiple_of(MIN_DELAY.as_secs())).saturating_sub(now)
}

fn remember(
    list: &mut BTreeMap<u64, Parked>,
    entry: &LoadedEntry,
    history: &History,
    due_at: Duration,
    total: usize,
) {
    if total < MAX_REMEMBERED {
        let place = entry.taken.place;
        let bytes = entry.taken.body.len();
        list.insert(place.number, Parked { place, history: history.clone(), bytes, due_at });
    }
}

impl Parking {
    pub(super) fn len(&self) -> usize {
        self.parked.len() + self.postponed.len()
    }

    pub(super) fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    pub(super) fn park(&mut self, entry: &LoadedEntry, due_at: Duration, total: usize) {
        remember(&mut self.parked, entry, &entry.taken.history, due_at, total);
    }

    pub(super) fn record_postponed(
        &mut self,
        entry: &LoadedEntry,
        history: &History,
        due_at: Duration,
        total: usize,
    ) {
        if Some(entry.taken.place.number) > self.recovered_up_to {
            remember(&mut self.postponed, entry, history, due_at, total);
        }
    }

    /// Records a confirmation. If it ends an outage, the postponed entries need not wait for their backoff.
    pub(super) fn record_confirmed(&mut self, ends_outage: bool) {
        let postponed = std::mem::take(&mut self.postponed);
        if ends_outage {
            self.recovered_up_to = self.recovered_up_to.max(postponed.keys().next_back().copied());
            self.parked.extend(postponed);
        }
    }

    /// Forgets an entry that the store has returned.
    pub(super) fn remove(&mut self, number: u64) {
        self.parked.remove(&number);
        self.postponed.remove(&number);
    }

    /// Wakes the oldest entries for as long as `fits` accepts their sizes.
    pub(super) fn wake(
        &mut self,
        shards: &[Shard],
        now: Duration,
        verdicts: &mut Vec<(EntryLocation, Verdict)>,
        mut fits: impl FnMut(usize) -> bool,
    ) {
        let mut stale = Vec::new();
        for (number, entry) in &mut self.parked {
            if now >= entry.due_at + RETURN_TIMEOUT || !shards.contains(&entry.place.shard) {
                stale.push(*number);
            } else if !fits(entry.bytes) {
                break;
            } else if now < entry.due_at {
                entry.due_at = now;
                verdicts.push((
                    entry.place,
                    Verdict::Wait { delay: Duration::ZERO, history: entry.history.clone() },
                ));
            }
        }
        stale.into_iter().for_each(|number| self.remove(number));
    }
}
