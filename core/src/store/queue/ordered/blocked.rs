//! The blocked ordering keys of one queue. They are persisted as rows and also indexed in memory, at about 150 bytes
//! per key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use serde::{Deserialize, Serialize};

use super::Result;
use super::layout::{self, BLOCKED_KEY, KeyBuilder, Rows};
use crate::clock::Timestamp;
use crate::store::queue::BlockedKeysPage;

/// The maximum number of keys on one page.
const MAX_PAGE: usize = 1 << 16;

/// An ordering key whose entries are held back until `until`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct BlockedKey {
    pub(super) until: Timestamp,
    /// The number of the key's first blocked entry.
    pub(super) first: u64,
    /// The number of blocked entries that the key has.
    pub(super) entries: u64,
}

/// Returns the time of a key that is blocked only by its own backlog. Such keys are due for every release, and have
/// their own range of times, so that due retries can't hide them.
pub(super) const fn backlog_time(now: Timestamp) -> Timestamp {
    Timestamp::from_micros(now.as_micros() / 2)
}

#[derive(Clone, Debug, Default)]
pub(super) struct BlockedKeys {
    /// The blocked keys, by their order hash.
    keys: BTreeMap<u64, BlockedKey>,
    /// Each key's `until` and order hash.
    by_time: BTreeSet<(Timestamp, u64)>,
    /// Like `by_time`, without the keys that were found to be postponed and have not changed since.
    wake_candidates: BTreeSet<(Timestamp, u64)>,
    /// Each key's `first` and order hash.
    by_age: BTreeSet<(u64, u64)>,
}

impl BlockedKeys {
    pub(super) fn get(&self, order: u64) -> Option<BlockedKey> {
        self.keys.get(&order).copied()
    }

    /// Returns the earliest `until` of all keys.
    pub(super) fn soonest(&self) -> Option<Timestamp> {
        self.by_time.first().map(|(until, _)| *until)
    }

    /// Updates a key in `rows` and in memory. A key without entries is unblocked.
    pub(super) fn set(
        &mut self,
        rows: &mut dyn Rows,
        keys: &KeyBuilder,
        order: u64,
        blocked_key: BlockedKey,
    ) -> Result<()> {
        let blocked_key = Some(blocked_key).filter(|blocked_key| blocked_key.entries > 0);
        rows.set(
            keys.key(BLOCKED_KEY, &[order]),
            blocked_key.map(|blocked_key| layout::encode(&blocked_key, &[])).transpose()?,
        );
        self.update_indexes(order, blocked_key);
        Ok(())
    }

    pub(super) fn update_indexes(&mut self, order: u64, blocked_key: Option<BlockedKey>) {
        if let Some(old) = self.keys.remove(&order) {
            self.by_time.remove(&(old.until, order));
            self.wake_candidates.remove(&(old.until, order));
            self.by_age.remove(&(old.first, order));
        }
        if let Some(blocked_key) = blocked_key {
            self.keys.insert(order, blocked_key);
            self.by_time.insert((blocked_key.until, order));
            self.wake_candidates.insert((blocked_key.until, order));
            self.by_age.insert((blocked_key.first, order));
        }
    }

    pub(super) fn due(&self, now: Timestamp) -> impl Iterator<Item = (u64, BlockedKey)> {
        self.by_time.range(..=(now, u64::MAX)).filter_map(|&(_, order)| Some((order, self.get(order)?)))
    }

    /// Returns the due keys that have a [`backlog_time`], and the other due keys.
    pub(super) fn due_by_kind(&self, now: Timestamp) -> [impl Iterator<Item = (u64, BlockedKey)>; 2] {
        let boundary = (Timestamp::from_micros(now.as_micros() / 4 * 3), 0);
        [self.by_time.range(..boundary), self.by_time.range(boundary..=(now, u64::MAX))]
            .map(move |range| range.filter_map(move |&(_, order)| Some((order, self.get(order)?))))
    }

    /// Gives a due key a time between those of backlogs and those of other retries, in memory only.
    pub(super) fn prioritize(&mut self, order: u64, now: Timestamp) {
        let until = Timestamp::from_micros(now.as_micros() / 8 * 7);
        if let Some(key) = self.get(order).filter(|key| (until..=now).contains(&key.until)) {
            self.update_indexes(order, Some(BlockedKey { until, ..key }));
        }
    }

    /// Removes and returns the wake candidate that is due soonest after `now`.
    pub(super) fn pop_wake_candidate(&mut self, now: Timestamp) -> Option<u64> {
        let soonest = *self.wake_candidates.range((Excluded((now, u64::MAX)), Unbounded)).next()?;
        self.wake_candidates.take(&soonest).map(|(_, order)| order)
    }

    pub(super) fn count(&self) -> u64 {
        self.keys.len() as u64
    }

    pub(super) fn page(&self, after: Option<u64>, limit: usize) -> BlockedKeysPage {
        let mut rest =
            self.keys.range((after.map_or(Unbounded, Excluded), Unbounded)).map(|(order, _)| *order);
        let orders: Vec<_> = rest.by_ref().take(limit.clamp(1, MAX_PAGE)).collect();
        BlockedKeysPage { next: rest.next().and(orders.last().copied()), orders }
    }

    /// Returns the order hash and the entry number of the oldest blocked entry.
    pub(super) fn oldest(&self) -> Option<[u64; 2]> {
        self.by_age.first().map(|&(number, order)| [order, number])
    }
}
