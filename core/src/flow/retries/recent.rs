//! The keys that have recently begun to fail in this worker. Their first retries go ahead of other retries, and they
//! serve as probes for the end of an outage. All times are monotonic, and keys are order hashes.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use crate::flow::Message;
use crate::store::queue::History;

pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a key counts as recent.
pub(crate) const PROBE_PERIOD: Duration = Duration::from_secs(15 * 60);
/// An attempt that takes this long to fail has probably timed out.
pub(in crate::flow) const SLOW_FAILURE: Duration = Duration::from_secs(1);
/// A retry that is this late waits behind others.
const OVERDUE_AFTER: Duration = Duration::from_millis(250);
/// One retry in this many is the one that has been due for longest, so that none starves.
const TURNS: usize = 4;
/// After this time, another worker has probably taken a key that was moved ahead.
const MAX_PRIORITIZED_WAIT: Duration = Duration::from_secs(5);
const MAX_KEYS: usize = 1024;

#[derive(Clone, Copy, Debug)]
struct Key {
    recent_until: Duration,
    /// Set until the first retry has started.
    first_retry: Option<Priority>,
}

/// The greatest goes first. A tenant whose calls time out can have more first retries than there are slots for, so quick
/// failures go ahead of slow ones, and then newer ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Priority {
    failed_quickly: bool,
    due_at: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct RecentFailures {
    keys: BTreeMap<u64, Key>,
    last_try: Duration,
    last_probe: u64,
    /// The keys that were moved ahead and have not started, each with the time of that.
    prioritized: Vec<(u64, Duration)>,
    /// How many of those have started in a row.
    streak: usize,
}

impl RecentFailures {
    /// Records that `message` now waits in the store for `delay`.
    pub(super) fn insert(
        &mut self,
        order: u64,
        message: &Message,
        history: &History,
        delay: Duration,
        now: Duration,
    ) {
        let key = match history {
            History { failures: 0, .. } => return,
            History { failures: 1, postponed: 0 | 1, .. } => {
                let due_at = now.saturating_add(delay);
                let priority = Priority { failed_quickly: !message.has_failed_slowly(), due_at };
                Key { recent_until: now + PROBE_PERIOD, first_retry: Some(priority) }
            }
            _ if self.keys.contains_key(&order) => return,
            // It began to fail in another worker, or before a restart.
            _ => {
                let age = message.queued().map_or(Duration::ZERO, |entry| entry.age());
                let Some(left) = PROBE_PERIOD.checked_sub(age) else { return };
                Key { recent_until: now + left, first_retry: None }
            }
        };
        if self.keys.is_empty() {
            self.last_try = now;
        } else if self.keys.len() >= MAX_KEYS {
            let mut keys: Vec<_> = std::mem::take(&mut self.keys).into_iter().collect();
            keys.sort_by_key(|(_, key)| key.recent_until);
            self.keys.extend(keys.into_iter().skip(MAX_KEYS / 2));
        }
        self.keys.insert(order, key);
    }

    /// Records the start of a retry. Older failures don't count, because they say nothing about a recent outage.
    pub(crate) fn record_start(&mut self, order: u64, now: Duration) {
        let was_prioritized = self.prioritized.extract_if(.., |(key, _)| *key == order).count() > 0;
        self.streak = if was_prioritized { (self.streak + 1).min(TURNS - 1) } else { 0 };
        if let Some(key) = self.keys.get_mut(&order) {
            (key.first_retry, self.last_try) = (None, now);
        }
    }

    pub(crate) fn remove(&mut self, order: u64) {
        self.keys.remove(&order);
    }

    /// Returns the first retries that are to get some of the next `slots`.
    pub(crate) fn take_overdue(&mut self, slots: usize, now: Duration) -> Vec<u64> {
        let is_overdue = |key: &Key| {
            key.first_retry.is_some_and(|retry| now.saturating_sub(retry.due_at) >= OVERDUE_AFTER)
        };
        let mut overdue: Vec<_> = self.keys.iter_mut().filter(|(_, key)| is_overdue(key)).collect();
        overdue.sort_by_key(|(_, key)| key.first_retry);
        self.prioritized.retain(|(_, at)| now < *at + MAX_PRIORITIZED_WAIT);
        let count = (slots - (self.streak + slots) / TURNS).saturating_sub(self.prioritized.len());
        let prioritize = |(order, key): (&u64, &mut Key)| {
            key.first_retry = None;
            self.prioritized.push((*order, now));
            *order
        };
        overdue.into_iter().rev().take(count).map(prioritize).collect()
    }

    /// Returns when the next probe is due, or `None` if there is no key for it.
    pub(crate) fn next_probe_at(&mut self, now: Duration) -> Option<Duration> {
        self.keys.retain(|_, key| now < key.recent_until);
        (!self.keys.is_empty()).then_some(self.last_try + PROBE_INTERVAL)
    }

    /// Returns up to `max` keys, starting with the one whose turn it is.
    pub(crate) fn probe_candidates(&self, max: usize) -> Vec<u64> {
        let later = self.keys.range((Excluded(self.last_probe), Unbounded));
        later.chain(self.keys.range(..=self.last_probe)).map(|(order, _)| *order).take(max).collect()
    }

    /// Ends the turn of a candidate, which was woken at `woken_at` if it was suitable.
    pub(crate) fn end_probe_turn(&mut self, order: u64, woken_at: Option<Duration>) {
        (self.last_probe, self.last_try) = (order, woken_at.unwrap_or(self.last_try));
    }
}
