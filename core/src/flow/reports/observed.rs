//! The counters of `Observe` mode.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::metric::Metric;
use crate::names;

/// Counts what [`Enforce`](crate::Mode::Enforce) would have done with the messages seen in
/// [`Observe`](crate::Mode::Observe).
///
/// Each delivery is counted in exactly one of the first eight fields, based on its first claim. The last three count
/// what happened afterwards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Observed {
    /// Deliveries that would have run. Their keys were claimed.
    pub would_run: u64,
    /// Deliveries that would have received a stored outcome.
    pub would_duplicate: u64,
    /// Deliveries that would have been dead-lettered, because their ID was used with different content.
    pub would_conflict: u64,
    /// Deliveries that would have waited for a running duplicate, and usually received its outcome.
    pub would_in_progress: u64,
    /// Deliveries that would have waited for the backoff of an earlier failure.
    pub would_not_yet: u64,
    /// Deliveries that would have been dead-lettered without a run, because they failed earlier or their record is
    /// unreadable.
    pub would_dead_letter: u64,
    /// Deliveries that would have been rejected for lack of a usable ID.
    pub would_reject: u64,
    /// Deliveries with an unknown result, because the store or the ID lookup was unavailable.
    pub unknown: u64,
    /// Claimed runs that failed. Each would have counted as an attempt and been delayed.
    pub would_fail: u64,
    /// Claimed runs that rejected or parked their message, which would have been dead-lettered.
    pub would_give_up: u64,
    /// Claimed runs that succeeded, but whose outcome could not be stored.
    pub not_stored: u64,
}

/// Selects one of the counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Observation {
    Run,
    Duplicate,
    Conflict,
    InProgress,
    NotYet,
    DeadLetter,
    Rejected,
    Unknown,
    Failed,
    FailedPermanently,
    NotStored,
}

impl Observation {
    const ALL: [(Self, &'static str); 11] = [
        (Self::Run, "run"),
        (Self::Duplicate, "duplicate"),
        (Self::Conflict, "conflict"),
        (Self::InProgress, "in_progress"),
        (Self::NotYet, "not_yet"),
        (Self::DeadLetter, "dead_letter"),
        (Self::Rejected, "reject"),
        (Self::Unknown, "unknown"),
        (Self::Failed, "fail"),
        (Self::FailedPermanently, "give_up"),
        (Self::NotStored, "not_stored"),
    ];
}

/// Holds the counters, and the time until which a failed store is bypassed.
#[derive(Debug)]
pub(crate) struct Observer {
    counts: [(Observation, AtomicU64, Metric); Observation::ALL.len()],
    /// The time on the monotonic clock, in nanoseconds, until which the store is bypassed.
    bypassed_until: AtomicU64,
}

impl Observer {
    pub(crate) fn new(scope: &Arc<str>) -> Self {
        let count = |(observation, would)| {
            (observation, AtomicU64::new(0), Metric::new(names::OBSERVED, scope).with("would", would))
        };
        Self { counts: Observation::ALL.map(count), bypassed_until: AtomicU64::new(0) }
    }

    pub(crate) fn is_store_bypassed(&self, now: Duration) -> bool {
        nanos(now) < self.bypassed_until.load(Ordering::Relaxed)
    }

    pub(crate) fn bypass_store(&self, until: Duration) {
        self.bypassed_until.store(nanos(until), Ordering::Relaxed);
    }

    pub(crate) fn count(&self, observation: Observation) {
        if let Some((_, count, metric)) = self.counts.iter().find(|(kind, ..)| *kind == observation) {
            count.fetch_add(1, Ordering::Relaxed);
            metric.add(1);
        }
    }

    pub(crate) fn observed(&self) -> Observed {
        let count_of = |observation| {
            let found = self.counts.iter().find(|(kind, ..)| *kind == observation);
            found.map_or(0, |(_, count, _)| count.load(Ordering::Relaxed))
        };
        Observed {
            would_run: count_of(Observation::Run),
            would_duplicate: count_of(Observation::Duplicate),
            would_conflict: count_of(Observation::Conflict),
            would_in_progress: count_of(Observation::InProgress),
            would_not_yet: count_of(Observation::NotYet),
            would_dead_letter: count_of(Observation::DeadLetter),
            would_reject: count_of(Observation::Rejected),
            unknown: count_of(Observation::Unknown),
            would_fail: count_of(Observation::Failed),
            would_give_up: count_of(Observation::FailedPermanently),
            not_stored: count_of(Observation::NotStored),
        }
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
