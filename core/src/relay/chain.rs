//! The entries of one ordering key that a dispatcher has read. Only the first, the head, is ever in flight.
//!
//! To free memory, the last entries of a chain can be unloaded. Store calls keep skipping an unloaded entry until the
//! chain requests it again, so that they return the entries of other keys instead.

use std::collections::VecDeque;
use std::time::Duration;

use crate::scheduler::Amount;
use crate::store::queue::{EntryLocation, Shard, Taken, Verdict};

/// A requested head that the store has not returned after this time is presumed gone.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// A queue entry, and the time at which it was read.
#[derive(Clone)]
pub(super) struct LoadedEntry {
    pub(super) taken: Taken,
    pub(super) taken_at: Duration,
    /// When a delivery of this entry last found the destination unavailable.
    pub(super) down_at: Option<Duration>,
    /// The hash of the message's address, if the destination has a limit per address.
    pub(super) address: Option<u64>,
}

impl LoadedEntry {
    pub(super) fn age(&self, now: Duration) -> Duration {
        self.taken.age.saturating_add(now.saturating_sub(self.taken_at))
    }

    pub(super) fn amount(&self) -> Amount {
        Amount::of_one(self.taken.body.len())
    }

    /// Returns the verdict that blocks the entry's key for `delay`, without counting a delivery.
    pub(super) fn wait(&self, delay: Duration) -> (EntryLocation, Verdict) {
        (self.taken.place, Verdict::Wait { delay, history: self.taken.history.clone() })
    }
}

struct Unloaded {
    number: u64,
    bytes: usize,
}

pub(super) struct Chain {
    pub(super) loaded: VecDeque<LoadedEntry>,
    /// The entries that follow the loaded ones.
    unloaded: VecDeque<Unloaded>,
    /// How many of the unloaded entries the current store call may return.
    requested: usize,
    /// Since when every store call has requested the head.
    head_requested_at: Option<Duration>,
    pub(super) shard: Shard,
    pub(super) is_stopped: bool,
    /// Whether the latest delivery was slow.
    pub(super) is_slow: bool,
    /// When the latest delivery ended, or the head was unloaded.
    pub(super) served_at: Duration,
}

impl Chain {
    pub(super) fn new(shard: Shard) -> Self {
        Self {
            loaded: VecDeque::with_capacity(1),
            unloaded: VecDeque::new(),
            requested: 0,
            head_requested_at: None,
            shard,
            is_stopped: false,
            is_slow: false,
            served_at: Duration::ZERO,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.loaded.len() + self.unloaded.len()
    }

    pub(super) fn numbers_to_skip(&self) -> impl Iterator<Item = u64> {
        let unloaded = self.unloaded.iter().skip(self.requested).map(|entry| entry.number);
        self.loaded.iter().map(|entry| entry.taken.place.number).chain(unloaded)
    }

    pub(super) fn head_amount(&self) -> Amount {
        self.loaded.front().map(LoadedEntry::amount).unwrap_or_default()
    }

    /// Returns the amount of the loaded entries behind the head.
    pub(super) fn tail_amount(&self) -> Amount {
        self.loaded.iter().skip(1).fold(Amount::default(), |sum, entry| sum + entry.amount())
    }

    /// Adds an entry that the store has returned. Returns whether it is the new head.
    pub(super) fn add(&mut self, entry: LoadedEntry) -> bool {
        let number = entry.taken.place.number;
        if let Some(index) = self.unloaded.iter().take(self.requested).position(|it| it.number == number) {
            // The store returns a key's entries in order, so those before `index` no longer exist.
            self.unloaded.drain(..=index);
            (self.requested, self.head_requested_at) = (self.requested - index - 1, None);
        } else if !self.unloaded.is_empty() {
            self.unloaded.push_back(Unloaded { number, bytes: entry.taken.body.len() });
            return false;
        }
        self.loaded.push_back(entry);
        self.loaded.len() == 1
    }

    /// Forgets all entries but the head, and returns the verdict that blocks the key with a delay of zero.
    ///
    /// The entries can't stay unloaded, because the store moves only those that are not skipped behind a blocked key.
    pub(super) fn block(&mut self) -> Option<(EntryLocation, Verdict)> {
        let verdict = self.loaded.front()?.wait(Duration::ZERO);
        self.loaded.truncate(1);
        self.loaded.shrink_to_fit();
        (self.unloaded, self.requested) = (VecDeque::new(), 0);
        Some(verdict)
    }

    /// Unloads entries until the tail fits into `share`.
    pub(super) fn unload(&mut self, share: Amount) {
        let mut tail = self.tail_amount();
        while !tail.fits_in(share)
            && let Some(entry) = self.loaded.pop_back()
        {
            tail = tail - entry.amount();
            self.unloaded
                .push_front(Unloaded { number: entry.taken.place.number, bytes: entry.taken.body.len() });
        }
    }

    /// Unloads all entries, and sends the chain to the back of the line. The head must not be ready or in flight.
    pub(super) fn unload_all(&mut self, now: Duration) {
        for LoadedEntry { taken, .. } in self.loaded.drain(..).rev() {
            self.unloaded.push_front(Unloaded { number: taken.place.number, bytes: taken.body.len() });
        }
        self.served_at = now;
    }

    /// Lets the next store call return the head if `may_load_head` accepts its size, and as many further entries as
    /// fit into `share`. Returns the number of requested entries.
    pub(super) fn request(
        &mut self,
        share: Amount,
        now: Duration,
        may_load_head: impl FnOnce(usize) -> bool,
    ) -> usize {
        self.requested = 0;
        if self.loaded.is_empty() {
            if !self.unloaded.front().is_some_and(|head| may_load_head(head.bytes)) {
                self.head_requested_at = None;
                return 0;
            }
            self.head_requested_at.get_or_insert(now);
            self.requested = 1;
        }
        let mut tail = self.tail_amount();
        let fitting = self.unloaded.iter().skip(self.requested).take_while(|entry| {
            tail = tail + Amount::of_one(entry.bytes);
            tail.fits_in(share)
        });
        self.requested += fitting.count();
        self.requested
    }

    /// Returns whether the chain waits for a head that the store won't return.
    pub(super) fn is_stale(&self, shards: &[Shard], now: Duration) -> bool {
        self.loaded.is_empty()
            && (!shards.contains(&self.shard)
                || self.head_requested_at.is_some_and(|at| now >= at + RELOAD_TIMEOUT))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::claim::Fence;
    use crate::store::queue::{EntryId, History};

    #[test]
    fn unloaded_entries_keep_their_order_and_missing_ones_do_not_stall_the_key() {
        let shard = Shard { number: 0, fence: Fence::default() };
        let now = Duration::ZERO;
        let entry = |number| {
            let place = EntryLocation { shard, number, order: 0 };
            let id = EntryId::from_bytes([0; 16]);
            let taken = Taken { place, id, body: "x".into(), age: now, history: History::default() };
            LoadedEntry { taken, taken_at: now, down_at: None, address: None }
        };
        let mut chain = Chain::new(shard);
        assert_eq!([1, 2, 3, 4].map(|number| chain.add(entry(number))), [true, false, false, false]);
        chain.unload(Amount::default());
        chain.loaded.pop_front();
        assert!(!chain.add(entry(5)), "a later entry must not become the head");
        assert_eq!(chain.request(Amount::of_one(1), now, |_| true), 2);
        assert!(chain.numbers_to_skip().eq([4, 5]));

        // The entries 2 and 4 are gone.
        assert!(chain.add(entry(3)));
        chain.loaded.pop_front();
        chain.request(Amount::default(), now, |_| true);
        assert!(!chain.is_stale(&[shard], now) && chain.is_stale(&[shard], RELOAD_TIMEOUT));
    }
}
