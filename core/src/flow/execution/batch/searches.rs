//! Limits the bisection of batches that fail as `unavailable`, or snooze after they have waited.
//!
//! Such an error does not say whether the dependency is down for a few messages or for all. A *search* finds that out:
//! it halves a batch until the first part succeeds, or has one message. That costs at most two calls for each halving,
//! because the other half runs too. Any success shows that the outage is partial, and allows further searches.
//!
//! Keys that have already failed by themselves tend to be retried together. Searches among only such keys have a limit
//! of their own, or they would leave none for the healthy messages behind them.
//!
//! Invariant: While no handler succeeds, a worker begins at most eight searches of each kind in ten seconds.
//! Tested by `total_outage_costs_few_calls_and_recovers_in_batches`.

use std::collections::HashSet;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::message::id::DedupKey;

/// How many searches may begin without a success, before searching pauses. This is enough to get past ten failing
/// messages in a row.
const MAX_FRUITLESS: u32 = 8;
/// After this time the searches resume, because the dependency may be back for some of the messages.
const MIN_PAUSE: Duration = Duration::from_secs(10);
/// The number of calls that a whole search is assumed to make.
const CALLS_PER_SEARCH: u32 = 16;
/// A search with calls of this length is the only one before the pause. It holds its slot for long, or else outlasts a
/// mixed lane, whose keys then make one call each.
const SLOW_CALL: Duration = Duration::from_millis(100);
const MAX_REFUSED_KEYS: usize = 1024;

/// Whether a refused batch may be bisected.
#[derive(Clone, Copy)]
pub(super) enum Search {
    /// The batch is the first half of one that is being searched, so it is bisected.
    Continues,
    /// The batch is bisected if the worker's limit allows that, and if a whole search would end within this time.
    MayBegin(Duration),
}

/// The call of a batch that has just been refused.
#[derive(Clone, Copy)]
pub(super) struct RefusedCall {
    pub(super) ended_at: Duration,
    pub(super) duration: Duration,
    /// Whether each key of the batch has failed by itself before.
    pub(super) has_failed_keys_only: bool,
    /// Whether a search would be the only one before the pause, however fast its calls are.
    pub(super) is_costly: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Searches {
    among_failed_keys: Limit,
    others: Limit,
    /// The messages that were refused in a single-key call, and have not succeeded since.
    refused: Mutex<HashSet<DedupKey>>,
}

/// The limit on one kind of search.
#[derive(Debug, Default)]
struct Limit {
    /// How many searches have begun since the last success or pause. It is outside the mutex, so that a success takes
    /// no lock.
    fruitless: AtomicU32,
    /// When `fruitless` is reset even without a success. Each new search postpones this time.
    pause_ends_at: Mutex<Duration>,
}

/// Estimates how long a whole search takes, if each of its calls takes `call_time`.
const fn search_time(call_time: Duration) -> Duration {
    call_time.saturating_mul(CALLS_PER_SEARCH)
}

/// Returns whether a whole search ends within `max_time`, if each of its calls takes `call_time`.
pub(super) fn ends_within(max_time: Duration, call_time: Duration) -> bool {
    search_time(call_time) <= max_time
}

impl Searches {
    /// Returns whether to bisect the batch of `call`. If that begins a new search, it counts towards the limit.
    pub(super) fn allows(&self, search: Search, call: RefusedCall) -> bool {
        let max_time = match search {
            // A search that stopped halfway would have spent its calls without a result.
            Search::Continues => return true,
            Search::MayBegin(max_time) => max_time,
        };
        // This comes first, because a search that can't begin must not count towards the limit.
        if !ends_within(max_time, call.duration) {
            return false;
        }
        let limit = if call.has_failed_keys_only { &self.among_failed_keys } else { &self.others };
        limit.try_begin(call)
    }

    fn refused(&self) -> MutexGuard<'_, HashSet<DedupKey>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Remembers that the message with this `key` was refused in a single-key call.
    pub(in crate::flow) fn record_refusal(&self, key: &DedupKey) {
        let mut refused = self.refused();
        // Messages that end as dead letters or in another worker are never removed. Clearing the set is safe, because
        // a message that still fails is recorded again.
        if refused.len() >= MAX_REFUSED_KEYS {
            refused.clear();
        }
        refused.insert(key.clone());
    }

    /// Forgets the refusals of messages that have succeeded. Returns whether any of them had been refused.
    pub(super) fn forget_refusals<'a>(&self, keys: impl IntoIterator<Item = &'a DedupKey>) -> bool {
        let mut refused = self.refused();
        // The set is normally empty, and a healthy batch should not have to hash its keys.
        if refused.is_empty() {
            return false;
        }
        let len_before = refused.len();
        for key in keys {
            refused.remove(key);
        }
        refused.len() < len_before
    }

    /// Returns whether each of these messages was refused in a single-key call, and has not succeeded since.
    pub(in crate::flow) fn were_all_refused<'a>(&self, keys: impl IntoIterator<Item = &'a DedupKey>) -> bool {
        let refused = self.refused();
        keys.into_iter().all(|key| refused.contains(key))
    }

    /// Allows further searches of both kinds, because a success shows that the outage is partial.
    pub(in crate::flow) fn record_success(&self) {
        self.among_failed_keys.reset();
        self.others.reset();
    }
}

impl Limit {
    fn reset(&self) {
        // Every successful message passes here, so avoid a contended write.
        if self.fruitless.load(Relaxed) > 0 {
            self.fruitless.store(0, Relaxed);
        }
    }

    /// Counts a search that follows `call`, or returns `false` if searching is paused.
    fn try_begin(&self, call: RefusedCall) -> bool {
        // The count only grows under this lock, so two searches can't both pass the check for the last allowance.
        let mut pause_ends_at = self.pause_ends_at.lock().unwrap_or_else(PoisonError::into_inner);
        if call.ended_at >= *pause_ends_at {
            self.reset();
        }
        if self.fruitless.load(Relaxed) >= MAX_FRUITLESS {
            return false;
        }

        let is_slow = call.duration >= SLOW_CALL;
        let cost = if is_slow || call.is_costly { MAX_FRUITLESS } else { 1 };
        self.fruitless.fetch_add(cost, Relaxed);

        // If the pause ended before the search, calls that time out would bisect every batch completely.
        let pause = search_time(call.duration).max(MIN_PAUSE);
        *pause_ends_at = call.ended_at.saturating_add(pause);
        true
    }
}
