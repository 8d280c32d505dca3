//! Counts deliveries by result. Each delivery has exactly one final result, so the counters add up.
//!
//! Invariant: Every delivery is in flight or has exactly one final result.
//! Tested by `counters_add_up_across_mode_switches`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::dead_letter::DeadLetterReason;
use crate::flow::Observed;
use crate::flow::disposition::Settled;
use crate::metric::Metric;
use crate::names;
use crate::outcome::FailReason;

/// The final result of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FinalResult {
    RanOk,
    RanFailed,
    Ignored,
    Duplicate,
    Conflict,
    Parked,
    DeadLetteredWithoutRun,
    RejectedBeforeClaim,
    InProgress,
    NotYet,
    Passed,
    Unsettled,
}

impl FinalResult {
    const ALL: [(Self, &'static str); 12] = [
        (Self::RanOk, "ran_ok"),
        (Self::RanFailed, "ran_failed"),
        (Self::Ignored, "ignored"),
        (Self::Duplicate, "duplicate"),
        (Self::Conflict, "conflict"),
        (Self::Parked, "parked"),
        (Self::DeadLetteredWithoutRun, "dead_lettered_without_run"),
        (Self::RejectedBeforeClaim, "rejected_before_claim"),
        (Self::InProgress, "in_progress"),
        (Self::NotYet, "not_yet"),
        (Self::Passed, "passed"),
        (Self::Unsettled, "unsettled"),
    ];

    pub(crate) const fn from_settled(settled: &Settled) -> Self {
        match settled {
            Settled::Ran { .. } => Self::RanOk,
            Settled::Passed { .. } => Self::Passed,
            Settled::Ignored => Self::Ignored,
            Settled::Duplicate(_) | Settled::FailedBefore(_) => Self::Duplicate,
            Settled::DeadLettered { reason: DeadLetterReason::Conflict, .. } => Self::Conflict,
            Settled::DeadLettered {
                reason: DeadLetterReason::BadId(_) | DeadLetterReason::Tombstone,
                ..
            } => Self::RejectedBeforeClaim,
            Settled::DeadLettered {
                reason: DeadLetterReason::Failed(reason @ FailReason::Parked(_)),
                ran: true,
                ..
            } if !reason.is_too_old() => Self::Parked,
            Settled::DeadLettered { ran: true, .. } => Self::RanFailed,
            Settled::DeadLettered { ran: false, .. } => Self::DeadLetteredWithoutRun,
        }
    }
}

/// The deliveries of a worker since it was created, counted by result. `received` is the sum of all other fields
/// except `observed`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// All deliveries received.
    pub received: u64,
    /// Deliveries that have no final result yet.
    pub in_flight: u64,
    /// The handler succeeded and the outcome is stored. In `Observe` mode, this includes the runs of duplicates.
    pub ran_ok: u64,
    /// The handler failed, and the message was dead-lettered after that run.
    pub ran_failed: u64,
    /// The handler ignored the message.
    pub ignored: u64,
    /// A stored outcome was replayed, or the message already waits in the store.
    pub duplicate: u64,
    /// The message was dead-lettered because its ID was used with different content.
    pub conflict: u64,
    /// The handler parked the message.
    pub parked: u64,
    /// The message was dead-lettered without a run, because it had failed earlier.
    pub dead_lettered_without_run: u64,
    /// The message was dead-lettered because it has no usable ID or is a tombstone.
    pub rejected_before_claim: u64,
    /// The delivery was requeued because a duplicate is running in another process.
    pub in_progress: u64,
    /// The delivery was requeued or moved into the store, to wait for its next attempt or for an earlier message of
    /// its key. It is received again for that attempt.
    pub not_yet: u64,
    /// The delivery was handled and settled without the store: in `Off`, or in `Observe` without a usable ID. Skipped
    /// tombstones are counted here too.
    pub passed: u64,
    /// The delivery was left for redelivery after a store error, a lost lease, a shutdown or a revocation.
    pub unsettled: u64,
    /// The counters of `Observe` mode, across all users of the same [`Idempotent`](crate::Idempotent). They are not
    /// part of the sum.
    pub observed: Observed,
}

/// The live counters behind a [`Summary`], each with its metric.
#[derive(Debug)]
pub(in crate::worker) struct Counters {
    received: (AtomicU64, Metric),
    results: [(FinalResult, AtomicU64, Metric); FinalResult::ALL.len()],
    /// The duplicates that were dropped before the queue. They are no progress of the worker, so they are in no metric.
    dropped: AtomicU64,
    pub(in crate::worker) settle_seconds: Metric,
}

impl Counters {
    pub(in crate::worker) fn new(scope: &Arc<str>) -> Self {
        // Prometheus's `increase` misses the first dead letter unless its series starts at zero.
        for reason in crate::dead_letter::DeadLetterReason::CODES {
            metrics::counter!(names::DEAD_LETTERED, "scope" => Arc::clone(scope), "reason" => reason)
                .increment(0);
        }
        let result = |(kind, label)| {
            (kind, AtomicU64::new(0), Metric::new(names::ANSWERED, scope).with("answer", label))
        };
        Self {
            received: (AtomicU64::new(0), Metric::new(names::RECEIVED, scope)),
            results: FinalResult::ALL.map(result),
            dropped: AtomicU64::new(0),
            settle_seconds: Metric::new(names::SETTLE_SECONDS, scope),
        }
    }

    pub(in crate::worker) fn record_received(&self, count: u64) {
        self.received.0.fetch_add(count, Ordering::Relaxed);
        self.received.1.add(count);
    }

    pub(in crate::worker) fn record_result(&self, result: FinalResult) {
        if let Some((_, count, metric)) = self.results.iter().find(|(kind, ..)| *kind == result) {
            count.fetch_add(1, Ordering::Relaxed);
            metric.add(1);
        }
    }

    pub(in crate::worker) fn summary(&self, observed: Observed) -> Summary {
        let own = self.own_summary(observed);
        let dropped = self.dropped.load(Ordering::Relaxed);
        Summary { received: own.received + dropped, duplicate: own.duplicate + dropped, ..own }
    }

    /// Counts only the deliveries that have reached the worker.
    pub(in crate::worker) fn own_summary(&self, observed: Observed) -> Summary {
        // Read the results first, so that a delivery received in between appears as in flight instead of going
        // missing.
        let results = self.results.each_ref().map(|(kind, count, _)| (*kind, count.load(Ordering::Relaxed)));
        let received = self.received.0.load(Ordering::Relaxed);
        let count_of =
            |result| results.iter().find(|(kind, _)| *kind == result).map_or(0, |(_, count)| *count);
        Summary {
            received,
            in_flight: received.saturating_sub(results.iter().map(|(_, count)| count).sum()),
            ran_ok: count_of(FinalResult::RanOk),
            ran_failed: count_of(FinalResult::RanFailed),
            ignored: count_of(FinalResult::Ignored),
            duplicate: count_of(FinalResult::Duplicate),
            conflict: count_of(FinalResult::Conflict),
            parked: count_of(FinalResult::Parked),
            dead_lettered_without_run: count_of(FinalResult::DeadLetteredWithoutRun),
            rejected_before_claim: count_of(FinalResult::RejectedBeforeClaim),
            in_progress: count_of(FinalResult::InProgress),
            not_yet: count_of(FinalResult::NotYet),
            passed: count_of(FinalResult::Passed),
            unsettled: count_of(FinalResult::Unsettled),
            observed,
        }
    }
}

/// For adapters that enqueue jobs: counts the duplicates that they drop as deliveries of the queue's worker.
#[derive(Debug)]
pub struct DuplicateCounter(pub(in crate::worker) Arc<Counters>);

impl DuplicateCounter {
    /// Counts one delivery whose ID was already known.
    pub fn increment(&self) {
        self.0.dropped.fetch_add(1, Ordering::Relaxed);
    }
}
