//! Gives expiry the share of the store's work that it needs.
//!
//! Purging starts with small batches and pauses, because a claim may have to wait for a batch. While expired records
//! remain, the batches grow, then the pauses end, and finally new IDs are admitted more slowly than records are purged.
//!
//! Invariant: New IDs wait if the store can't purge as fast as they arrive.
//! Tested by `new_ids_wait_if_expiry_cannot_keep_up`.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use crate::clock::Clock;
use crate::names;
use crate::store::Purged;

/// With 1,000, the 99th percentile of claim latency doubled.
const MIN_BATCH: usize = 250;
/// This bounds the memory of one call, but not the rate.
const MAX_BATCH: usize = MIN_BATCH << 8;
const BATCHES_PER_DOUBLING: u32 = 8;
/// A batch grows only while a call is quicker than this, or than two of the store's quickest calls.
const QUICK_CALL: Duration = Duration::from_millis(50);
/// No call this long counts as quick, so that twice its batch stays clear of the timeouts.
const SLOW_CALL: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(20);
/// How long expiry is behind before the pauses end, and before new IDs are throttled.
const NO_PAUSE_AFTER: Duration = Duration::from_millis(500);
const THROTTLE_AFTER: Duration = Duration::from_secs(5);
/// The longest wait of one claim, so that a purge that hangs does not stop the service.
const MAX_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Chooses the size of each purge call, and the pause after it.
pub(super) struct Pacer {
    batch: usize,
    backlog: Option<Backlog>,
}

/// An unbroken series of calls that left expired records.
struct Backlog {
    since: Duration,
    calls: u32,
    quickest_call: Duration,
}

impl Pacer {
    pub(super) const fn new() -> Self {
        Self { batch: MIN_BATCH, backlog: None }
    }

    pub(super) const fn batch(&self) -> usize {
        self.batch
    }

    pub(super) fn behind_for(&self, now: Duration) -> Option<Duration> {
        self.backlog.as_ref().map(|backlog| now.saturating_sub(backlog.since))
    }

    /// Records a call. Returns the pause before the next call, or `None` if expiry has caught up.
    pub(super) fn record(
        &mut self,
        purged: Purged,
        began: Duration,
        now: Duration,
        throttle: &Throttle,
    ) -> Option<Duration> {
        let took = now.saturating_sub(began);
        let half = (self.batch / 2).max(MIN_BATCH);
        if !purged.more {
            *self = Self { batch: half, backlog: None };
            throttle.lift();
            return None;
        }
        let backlog = self.backlog.get_or_insert(Backlog { since: began, calls: 0, quickest_call: took });
        backlog.calls = backlog.calls.wrapping_add(1);
        // The round trip to a distant store is no reason for small batches.
        backlog.quickest_call = backlog.quickest_call.min(took);
        let quick = (2 * backlog.quickest_call).clamp(QUICK_CALL, SLOW_CALL);
        let behind_for = now.saturating_sub(backlog.since);
        let is_urgent = behind_for >= NO_PAUSE_AFTER;
        if took > 2 * quick {
            self.batch = half;
        } else if took < quick && (is_urgent || backlog.calls.is_multiple_of(BATCHES_PER_DOUBLING)) {
            self.batch = (2 * self.batch).min(MAX_BATCH);
        }
        // A store that removes nothing must neither make this task spin nor hold up new IDs.
        if purged.removed == 0 {
            throttle.lift();
            return Some(PAUSE);
        }
        if behind_for >= THROTTLE_AFTER {
            // A store's batch also includes the records that it checked and found to be live.
            throttle.allow(purged.removed.max(MIN_BATCH as u64) / 4 * 3);
        }
        Some(if is_urgent { Duration::ZERO } else { PAUSE })
    }
}

/// Makes this process's new IDs wait for expiry. They wait only if they arrive almost as fast as records are purged,
/// so the backlog after a long downtime does not slow a modest service.
#[derive(Default)]
pub(crate) struct Throttle {
    is_active: AtomicBool,
    /// How many more IDs are admitted. It can be negative, because only the store's response tells which IDs are new.
    allowance: AtomicI64,
    has_delayed: AtomicBool,
}

impl Throttle {
    fn allow(&self, ids: u64) {
        self.allowance.fetch_add(u32::try_from(ids).unwrap_or(u32::MAX).into(), Ordering::Relaxed);
        self.is_active.store(true, Ordering::Relaxed);
    }

    pub(super) fn lift(&self) {
        self.is_active.store(false, Ordering::Relaxed);
        self.has_delayed.store(false, Ordering::Relaxed);
        self.allowance.store(0, Ordering::Relaxed);
    }

    /// Returns whether an ID had to wait since the previous call.
    pub(super) fn take_has_delayed(&self) -> bool {
        self.has_delayed.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn count_new_id(&self) {
        if self.is_active.load(Ordering::Relaxed) {
            self.allowance.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn is_exhausted(&self) -> bool {
        self.is_active.load(Ordering::Relaxed) && self.allowance.load(Ordering::Relaxed) <= 0
    }

    /// Waits until new IDs are admitted.
    pub(crate) async fn admit(&self, clock: &dyn Clock) {
        if !self.is_exhausted() {
            return;
        }
        self.has_delayed.store(true, Ordering::Relaxed);
        metrics::counter!(names::PURGE_WAITS).increment(1);
        let deadline = clock.monotonic() + MAX_WAIT;
        while self.is_exhausted() && clock.monotonic() < deadline {
            clock.sleep(POLL_INTERVAL).await;
        }
    }
}
