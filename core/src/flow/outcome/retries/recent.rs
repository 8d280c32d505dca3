//! The keys that have recently begun to fail in this worker. Their first retries go ahead of other retries, and they
//! serve as probes for the end of an outage. All times are monotonic, and keys are order hashes.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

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
    /// See [`error_hash`].
    error: u64,
    /// When its last retry started, or its last turn as a probe ended.
    tried_at: Duration,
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
    no_probe_before: Duration,
    /// The error of the retry that has succeeded last.
    recovered_error: Option<u64>,
    /// The keys that were moved ahead and have not started, each with the time of that.
    prioritized: Vec<(u64, Duration)>,
    /// How many of those have started in a row.
    streak: usize,
}

/// Hashes an error with its HTTP status, but without other words that contain digits, such as IDs. Each error is probed
/// separately, so that poison messages don't hide the end of an outage.
fn error_hash(history: &History) -> u64 {
    let error = history.last_error.as_deref().unwrap_or_default();
    let text: String = error.split_whitespace().filter(|word| !word.contains(char::is_numeric)).collect();
    xxh3_64_with_seed(text.as_bytes(), http_status(error).unwrap_or_default())
}

/// Requires a label, because an ID can look like a status.
fn http_status(error: &str) -> Option<u64> {
    const LABELS: [&str; 7] = ["code", "error", "http", "responded", "returned", "status", "with"];
    let words = error.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty());
    words
        .clone()
        .zip(words.skip(1))
        .filter(|(before, _)| LABELS.iter().any(|label| before.eq_ignore_ascii_case(label)))
        .find_map(|(_, word)| word.parse().ok().filter(|status| (400..600).contains(status)))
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
        let (recent_until, first_retry) = match history {
            History { failures: 0, .. } => return,
            History { failures: 1, postponed: 0 | 1, .. } => {
                let due_at = now.saturating_add(delay);
                let priority = Priority { failed_quickly: !message.has_failed_slowly(), due_at };
                (now + PROBE_PERIOD, Some(priority))
            }
            _ if self.keys.contains_key(&order) => return,
            // It began to fail in another worker, or before a restart.
            _ => {
                let age = message.queued().map_or(Duration::ZERO, |entry| entry.age());
                let Some(left) = PROBE_PERIOD.checked_sub(age) else { return };
                (now + left, None)
            }
        };
        if self.keys.len() >= MAX_KEYS {
            let mut keys: Vec<_> = std::mem::take(&mut self.keys).into_iter().collect();
            keys.sort_by_key(|(_, key)| key.recent_until);
            self.keys.extend(keys.into_iter().skip(MAX_KEYS / 2));
        }
        self.keys.insert(order, Key { recent_until, error: error_hash(history), tried_at: now, first_retry });
    }

    pub(crate) fn record_start(&mut self, order: u64, now: Duration) {
        let was_prioritized = self.prioritized.extract_if(.., |(key, _)| *key == order).count() > 0;
        self.streak = if was_prioritized { (self.streak + 1).min(TURNS - 1) } else { 0 };
        if let Some(key) = self.keys.get_mut(&order) {
            (key.first_retry, key.tried_at) = (None, now);
        }
    }

    /// A success does not postpone the next probe, or a trickle of transient failures would prevent all probes.
    pub(super) fn record_recovery(&mut self, order: u64) {
        self.recovered_error = self.keys.remove(&order).map(|key| key.error);
    }

    /// Returns up to `max` keys that have the same error as the last successful retry had.
    pub(crate) fn take_related(&mut self, max: usize, now: Duration) -> Vec<u64> {
        let orders = self.recovered_error.map(|error| self.next_in_turn(error, max)).unwrap_or_default();
        orders.iter().for_each(|order| self.end_turn(*order, now));
        orders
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

    /// Returns when the next probe is due, and up to `max` keys for it.
    pub(crate) fn next_probe(&mut self, max: usize, now: Duration) -> Option<(Duration, Vec<u64>)> {
        self.keys.retain(|_, key| now < key.recent_until);
        let mut last_tries = HashMap::<u64, Duration>::new();
        for key in self.keys.values() {
            let last = last_tries.entry(key.error).or_default();
            *last = key.tried_at.max(*last);
        }
        let (tried_at, error) = last_tries.into_iter().map(|(error, at)| (at, error)).min()?;
        Some(((tried_at + PROBE_INTERVAL).max(self.no_probe_before), self.next_in_turn(error, max)))
    }

    /// With several errors, probes are at most twice as frequent as with one.
    pub(crate) fn record_probe(&mut self, now: Duration) {
        self.no_probe_before = now + PROBE_INTERVAL / 2;
    }

    pub(crate) fn end_turn(&mut self, order: u64, now: Duration) {
        self.keys.entry(order).and_modify(|key| key.tried_at = now);
    }

    fn next_in_turn(&self, error: u64, max: usize) -> Vec<u64> {
        let keys = self.keys.iter().filter(|(_, key)| key.error == error);
        let mut keys: Vec<_> = keys.map(|(order, key)| (key.tried_at, *order)).collect();
        keys.sort_unstable();
        keys.into_iter().take(max).map(|(_, order)| order).collect()
    }
}
