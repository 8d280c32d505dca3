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

/// Enough to get past ten failing messages in a row.
const MAX_FRUITLESS: u32 = 8;
/// After this time the searches resume, because the dependency may be back for some of the messages.
const MIN_PAUSE: Duration = Duration::from_secs(10);
/// The pause also lasts for this many calls. Otherwise calls that time out would bisect every batch completely.
const PAUSE_IN_CALLS: u32 = 16;
/// A search with calls of this length is the only one before the pause. It holds its slot for long, or else outlasts a
/// mixed lane, whose keys then make one call each.
const SLOW_CALL: Duration = Duration::from_millis(100);
const MAX_REFUSED_KEYS: usize = 1024;

/// Whether a refused batch is bisected.
#[derive(Clone, Copy)]
pub(super) enum Search {
    /// It is the first half of a batch that is being searched.
    Continues,
    /// It is, if the worker's limit allows that, and if a whole search would end within this time.
    MayBegin(Duration),
}

#[derive(Debug, Default)]
pub(crate) struct Searches {
    among_failed_keys: Limit,
    others: Limit,
    /// The messages that were refused in a single-key call, and have not succeeded since.
    refused: Mutex<HashSet<DedupKey>>,
}

#[derive(Debug, Default)]
struct Limit {
    /// How many have begun since the last success or pause.
    fruitless: AtomicU32,
    pause_ends_at: Mutex<Duration>,
}

/// Returns whether a whole search ends within `max_time`, if each of its calls takes `call_time`.
pub(super) fn ends_within(max_time: Duration, call_time: Duration) -> bool {
    call_time.saturating_mul(PAUSE_IN_CALLS) <= max_time
}

impl Searches {
    /// Returns whether to bisect a batch whose call has just failed, after `call_time`. `has_failed_keys_only` says
    /// that each of its keys has failed by itself before. A search that `is_costly` is the only one before the pause.
    pub(super) fn allows(
        &self,
        search: Search,
        now: Duration,
        call_time: Duration,
        has_failed_keys_only: bool,
        is_costly: bool,
    ) -> bool {
        let limit = if has_failed_keys_only { &self.among_failed_keys } else { &self.others };
        match search {
            Search::Continues => true,
            Search::MayBegin(max_time) => {
                ends_within(max_time, call_time) && limit.try_begin(now, call_time, is_costly)
            }
        }
    }

    fn refused(&self) -> MutexGuard<'_, HashSet<DedupKey>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::flow) fn record_refusal(&self, key: &DedupKey) {
        let mut refused = self.refused();
        if refused.len() >= MAX_REFUSED_KEYS {
            refused.clear();
        }
        refused.insert(key.clone());
    }

    /// Returns whether any of these messages had been refused.
    pub(super) fn forget_refusals<'a>(&self, keys: impl IntoIterator<Item = &'a DedupKey>) -> bool {
        let mut refused = self.refused();
        !refused.is_empty() && keys.into_iter().filter(|key| refused.remove(key)).count() > 0
    }

    pub(in crate::flow) fn were_all_refused<'a>(&self, keys: impl IntoIterator<Item = &'a DedupKey>) -> bool {
        let refused = self.refused();
        keys.into_iter().all(|key| refused.contains(key))
    }

    pub(in crate::flow) fn record_success(&self) {
        for Limit { fruitless, .. } in [&self.among_failed_keys, &self.others] {
            // Every message passes here, so avoid a contended write.
            if fruitless.load(Relaxed) > 0 {
                fruitless.store(0, Relaxed);
            }
        }
    }
}

impl Limit {
    fn try_begin(&self, now: Duration, call_time: Duration, is_costly: bool) -> bool {
        let mut pause_ends_at = self.pause_ends_at.lock().unwrap_or_else(PoisonError::into_inner);
        if now >= *pause_ends_at {
            self.fruitless.store(0, Relaxed);
        }
        let cost = if call_time < SLOW_CALL && !is_costly { 1 } else { MAX_FRUITLESS };
        let count = |fruitless: u32| (fruitless < MAX_FRUITLESS).then_some(fruitless + cost);
        let may_begin = self.fruitless.try_update(Relaxed, Relaxed, count).is_ok();
        if may_begin {
            *pause_ends_at = now.saturating_add(call_time.saturating_mul(PAUSE_IN_CALLS).max(MIN_PAUSE));
        }
        may_begin
    }
}
