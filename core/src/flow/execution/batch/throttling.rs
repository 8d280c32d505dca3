//! Detects that the dependency of a batch handler throttles its calls, so that the worker makes few, full batches.
//!
//! A handler shows that in one of two ways:
//!
//! - **It [waits](super::waits).**
//! - **It is refused**, and snoozes or returns `unavailable`. A partial outage looks the same at first, and needs
//!   [searches](super::searches), whose small batches would use up the accepted calls. The difference is that a key
//!   which was refused by itself succeeds later, while most calls are still refused.
//!
//! Some keys may be failing as well. Their batches are searched at the pace of the limit, and the keys that are found
//! get calls of their own when they return from the store.
//!
//! Invariants:
//!
//! - A backlog behind a throttling dependency drains in large batches, and with few refused calls.
//!   Tested by `throttled_backlog_drains_in_large_batches`.
//! - A few failing keys don't hold a throttled backlog.
//!   Tested by `few_failing_keys_hold_no_throttled_backlog`.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::waits::{Call, Waits};
use crate::message::id::DedupKey;
use crate::queue_format::entry_id;
use crate::store::queue::EntryId;

/// The time that a call is assumed to take if none has ended recently.
const UNKNOWN_CALL_TIME: Duration = Duration::from_secs(2);
/// How many of the last 32 calls must be refused for throttling to be detected, and for it to last.
const REFUSALS_TO_BEGIN: u32 = 24;
const REFUSALS_TO_LAST: u32 = 3;
/// Keys from this many periods must have recovered. The end of a total outage accounts for only one period.
const MIN_PERIODS: usize = 2;
const RECOVERY_MEMORY: Duration = Duration::from_secs(30);
const REFUSAL_MEMORY: Duration = Duration::from_secs(10);
const MAX_REFUSED_KEYS: usize = 1024;
/// Refused batches are paced to one per interval, although none pauses for longer than `MAX_PAUSE`.
pub(crate) const REFUSAL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// While throttled calls succeed, one refused batch in each interval is still searched, because it may have a failing key.
pub(crate) const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
const RECENT_GAPS: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct Throttling(Mutex<State>);

/// All times are monotonic.
#[derive(Debug, Default)]
struct State {
    waits: Waits,
    /// One bit for each of the last calls, which is set if it was refused.
    refusals: u32,
    refused_at: Duration,
    /// The number of successful calls. A *period* is the time between two of them.
    period: u64,
    /// The messages whose single-key calls were refused, each with the period of its last refusal.
    refused_keys: HashMap<DedupKey, u64>,
    /// When such a message of each period has last succeeded.
    recovered: BTreeMap<u64, Duration>,
    paced_until: Duration,
    /// See [`Throttling::fails_batches`].
    failing_entries: HashSet<EntryId>,
    succeeded_at: Duration,
    /// The lengths of the last periods in which a call was refused.
    gaps: VecDeque<Duration>,
    next_search_at: Duration,
    searching_until: Duration,
}

impl State {
    /// Returns how long it usually takes until the dependency accepts another call.
    fn usual_gap(&self) -> Duration {
        let mut gaps = Vec::from_iter(self.gaps.iter().copied());
        gaps.sort_unstable();
        gaps.get(gaps.len() / 2).copied().unwrap_or_default().clamp(REFUSAL_INTERVAL, MAX_PAUSE)
    }

    fn is_refusing(&self, now: Duration) -> bool {
        now < self.refused_at + REFUSAL_MEMORY
            && self.refusals.count_ones() >= REFUSALS_TO_LAST
            && self.recovered.values().filter(|at| now < **at + RECOVERY_MEMORY).count() >= MIN_PERIODS
    }
}

impl Throttling {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the dependency throttles calls by refusing them.
    pub(crate) fn is_refusing(&self, now: Duration) -> bool {
        self.lock().is_refusing(now)
    }

    /// Returns the time within which a running batch should end, if calls are throttled. It is worth waiting that long
    /// for a fuller batch.
    pub(crate) fn batch_time(&self, now: Duration) -> Option<Duration> {
        let state = self.lock();
        let longest = state.waits.call_time(now).max(state.is_refusing(now).then_some(MAX_PAUSE));
        longest.map(|time| time.saturating_mul(2))
    }

    /// Returns the time within which a running batch should end, whether or not calls are throttled.
    pub(crate) fn usual_batch_time(&self, now: Duration) -> Duration {
        let usual = self.lock().waits.usual_time(now).unwrap_or(UNKNOWN_CALL_TIME);
        usual.saturating_mul(2).max(self.batch_time(now).unwrap_or_default())
    }

    /// Returns for how long the next batch should wait, because earlier ones were refused.
    pub(crate) fn pause(&self, now: Duration) -> Duration {
        self.lock().paced_until.saturating_sub(now)
    }

    pub(super) fn record_time(&self, call: Call) {
        self.lock().waits.record(call);
    }

    /// Records a successful call.
    pub(in crate::flow) fn record_success<'a>(
        &self,
        keys: impl IntoIterator<Item = &'a DedupKey>,
        now: Duration,
    ) {
        let state = &mut *self.lock();
        let counts = state.refusals.count_ones() >= REFUSALS_TO_BEGIN || state.is_refusing(now);
        let previous = std::mem::replace(&mut state.succeeded_at, now);
        // A search would otherwise measure its own pauses, and become ever slower.
        if state.refusals & 1 == 1 && state.searching_until <= previous {
            state.gaps.push_front(now.saturating_sub(previous));
            state.gaps.truncate(RECENT_GAPS);
        }
        (state.period, state.refusals) = (state.period + 1, state.refusals << 1);
        if state.refused_keys.is_empty() {
            return;
        }
        for key in keys {
            let Some(period) = state.refused_keys.remove(key) else { continue };
            state.failing_entries.remove(&entry_id(key));
            state.recovered.extend(counts.then_some((period, now)));
        }
        state.recovered.retain(|_, at| now < *at + RECOVERY_MEMORY);
    }

    /// Records a refused call. `only_key` is its first message, if all of them have the same ordering key.
    pub(in crate::flow) fn record_refusal(&self, only_key: Option<&DedupKey>, now: Duration) {
        let state = &mut *self.lock();
        (state.refusals, state.refused_at) = (state.refusals << 1 | 1, now);
        if state.refused_keys.len() >= MAX_REFUSED_KEYS {
            state.refused_keys.clear();
        }
        if state.failing_entries.len() >= MAX_REFUSED_KEYS {
            state.failing_entries.clear();
        }
        state.failing_entries.extend(only_key.filter(|_| state.is_refusing(now)).map(entry_id));
        state.refused_keys.extend(only_key.map(|key| (key.clone(), state.period)));
    }

    /// Returns whether each of these messages was refused in a single-key call, and has not succeeded since.
    pub(super) fn were_all_refused<'a>(&self, keys: impl IntoIterator<Item = &'a DedupKey>) -> bool {
        let state = self.lock();
        keys.into_iter().all(|key| state.refused_keys.contains_key(key))
    }

    /// Returns whether throttling explains the refusal of this message, which has not been refused by itself.
    pub(super) fn explains_refusal(&self, key: &DedupKey, now: Duration) -> bool {
        let state = self.lock();
        state.is_refusing(now) && !state.refused_keys.contains_key(key)
    }

    /// Returns whether this stored message was refused by itself although calls were paced, so that it would probably
    /// fail the batches of others.
    pub(crate) fn fails_batches(&self, id: &EntryId) -> bool {
        self.lock().failing_entries.contains(id)
    }

    /// Returns whether a search may begin. Under throttling, its small calls are worth it only if successes have
    /// stopped for longer than the limit explains.
    pub(super) fn allows_search(&self, now: Duration) -> bool {
        let mut state = self.lock();
        if !state.is_refusing(now) || now >= state.succeeded_at + state.usual_gap() * 5 / 2 {
            return true;
        }
        let is_due = now >= state.next_search_at;
        if is_due {
            state.next_search_at = now + SEARCH_INTERVAL;
        }
        is_due
    }

    /// Returns for how long the next call of a search should wait, so that the limit does not refuse it.
    pub(super) fn pause_for_search(&self, now: Duration) -> Duration {
        let mut state = self.lock();
        if !state.is_refusing(now) {
            return Duration::ZERO;
        }
        state.paced_until = (state.paced_until.max(now) + state.usual_gap()).min(now + MAX_PAUSE);
        state.searching_until = state.paced_until + REFUSAL_INTERVAL / 2;
        state.paced_until.saturating_sub(now)
    }

    /// Returns whether a paced search is about to make a call, which another batch would get refused.
    pub(crate) fn is_searching(&self, now: Duration) -> bool {
        now < self.lock().searching_until
    }

    /// Extends the [`pause`](Self::pause) for a refused batch that waits as a whole.
    pub(super) fn extend_pause(&self, now: Duration) {
        let mut state = self.lock();
        if state.is_refusing(now) {
            state.paced_until = (state.paced_until.max(now) + REFUSAL_INTERVAL).min(now + MAX_PAUSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::id::{MessageId, Scope};

    const NOW: Duration = Duration::from_secs(100);

    fn key(number: u32) -> DedupKey {
        DedupKey::new(Scope::new("scope").unwrap(), MessageId::new(number.to_string()).unwrap())
    }

    #[test]
    fn only_recoveries_amid_refusals_are_throttling() {
        let throttling = Throttling::default();
        (0..40).for_each(|number| throttling.record_refusal(Some(&key(number)), NOW));
        (0..40).for_each(|number| throttling.record_success([&key(number)], NOW));
        for refusals in [1, 20] {
            assert!(!throttling.is_refusing(NOW));
            for number in 0..4 {
                (0..refusals).for_each(|_| throttling.record_refusal(Some(&key(number)), NOW));
                throttling.record_success([&key(number)], NOW);
            }
        }
        assert!(throttling.is_refusing(NOW) && !throttling.is_refusing(NOW + REFUSAL_MEMORY));

        throttling.record_refusal(Some(&key(0)), NOW);
        assert_eq!([0, 1].map(|number| throttling.explains_refusal(&key(number), NOW)), [false, true]);
        assert!(!throttling.explains_refusal(&key(1), NOW + REFUSAL_MEMORY));
    }
}
