//! What `Observe` counts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::metric::Metric;
use crate::names;

/// What [`Observe`](crate::Mode::Observe) has seen: what [`Enforce`](crate::Mode::Enforce) would have done.
///
/// The first eight count deliveries: each comes into one of them, by the first look at it. The others count
/// what came after.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Observed {
    /// Would have run: these were claimed.
    pub would_run: u64,
    /// Would have been answered by the stored outcome.
    pub would_duplicate: u64,
    /// Would have been put aside: the id came with another content before.
    pub would_conflict: u64,
    /// Would have waited for a copy that runs, and most often have become a duplicate of it.
    pub would_in_progress: u64,
    /// Would have waited for the back-off of an earlier failure.
    pub would_not_yet: u64,
    /// Would have become a dead letter without a run: given up before, or the record can't be read.
    pub would_dead_letter: u64,
    /// Would have been rejected: no usable id.
    pub would_reject: u64,
    /// Not known: the store failed, or was left alone for a while because it had failed; or the look-up of the message's
    /// id had no answer.
    pub unknown: u64,
    /// A claimed run that failed, which would have been charged and delayed.
    pub would_fail: u64,
    /// A claimed run that rejected or parked its message, which would have become a dead letter.
    pub would_give_up: u64,
    /// A claimed run was done, and its outcome could not be stored.
    pub not_stored: u64,
}

/// One thing to count.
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
    GivenUp,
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
        (Self::GivenUp, "give_up"),
        (Self::NotStored, "not_stored"),
    ];
}

/// The counts, and until when the store is left alone.
#[derive(Debug)]
pub(crate) struct Observer {
    counts: [(Observation, AtomicU64, Metric); Observation::ALL.len()],
    /// Nanoseconds of the monotonic clock.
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
            would_give_up: count_of(Observation::GivenUp),
            not_stored: count_of(Observation::NotStored),
        }
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
