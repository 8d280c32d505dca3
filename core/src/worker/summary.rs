//! One final answer a delivery, so that the counters add up.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::dead_letter::DeadLetterReason;
use crate::flow::Observed;
use crate::flow::disposition::Settled;
use crate::metric::Metric;
use crate::names;
use crate::outcome::FailReason;

/// The final answers that a delivery can come to.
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
                reason: DeadLetterReason::Failed(FailReason::Parked(_)),
                ran: true,
                ..
            } => Self::Parked,
            Settled::DeadLettered { ran: true, .. } => Self::RanFailed,
            Settled::DeadLettered { ran: false, .. } => Self::DeadLetteredWithoutRun,
        }
    }
}

/// What a worker has answered since it was made. `received` is the sum of all the other numbers, without
/// those of `observed`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// Deliveries taken in.
    pub received: u64,
    /// Taken in and not answered yet.
    pub in_flight: u64,
    /// The handler ran to its end and the outcome is stored; in the mode `Observe`, the handler of any copy.
    pub ran_ok: u64,
    /// The handler ran, and the operation was given up after it.
    pub ran_failed: u64,
    /// The handler did not want it.
    pub ignored: u64,
    /// Answered by a stored outcome.
    pub duplicate: u64,
    /// Same id, other content: dead-lettered.
    pub conflict: u64,
    /// Put aside at the handler's wish.
    pub parked: u64,
    /// Given up before: dead-lettered, not run.
    pub dead_lettered_without_run: u64,
    /// No usable id, or a tombstone: dead-lettered.
    pub rejected_before_claim: u64,
    /// Given back to the broker for later: a copy of it is handled in another process.
    pub in_progress: u64,
    /// Given back to the broker for later: it waits for its next attempt.
    pub not_yet: u64,
    /// Handled and settled without the store: in the mode `Off`, or in `Observe` without a usable id. And
    /// tombstones that were passed over.
    pub passed: u64,
    /// Left to be delivered again: store error, lost lease, shutdown, revoked.
    pub unsettled: u64,
    /// What the mode `Observe` saw, here and wherever else the same [`Idempotent`](crate::Idempotent) works.
    /// No part of the sum.
    pub observed: Observed,
}

/// What a [`Summary`] is read from, each with its metric.
#[derive(Debug)]
pub(super) struct Counters {
    received: (AtomicU64, Metric),
    results: [(FinalResult, AtomicU64, Metric); FinalResult::ALL.len()],
    pub(super) settle_seconds: Metric,
}

impl Counters {
    pub(super) fn new(scope: &Arc<str>) -> Self {
        let result = |(kind, label)| {
            (kind, AtomicU64::new(0), Metric::new(names::ANSWERED, scope).with("answer", label))
        };
        Self {
            received: (AtomicU64::new(0), Metric::new(names::RECEIVED, scope)),
            results: FinalResult::ALL.map(result),
            settle_seconds: Metric::new(names::SETTLE_SECONDS, scope),
        }
    }

    pub(super) fn received(&self, count: u64) {
        self.received.0.fetch_add(count, Ordering::Relaxed);
        self.received.1.add(count);
    }

    pub(super) fn record_result(&self, result: FinalResult) {
        if let Some((_, count, metric)) = self.results.iter().find(|(kind, ..)| *kind == result) {
            count.fetch_add(1, Ordering::Relaxed);
            metric.add(1);
        }
    }

    pub(super) fn summary(&self, observed: Observed) -> Summary {
        // The answers first: a delivery that is received meanwhile is then in flight, never missing.
        let results = self.results.each_ref().map(|(kind, count, _)| (*kind, count.load(Ordering::Relaxed)));
        let received = self.received.0.load(Ordering::Relaxed);
        let of = |result| results.iter().find(|(kind, _)| *kind == result).map_or(0, |(_, count)| *count);
        Summary {
            received,
            in_flight: received.saturating_sub(results.iter().map(|(_, count)| count).sum()),
            ran_ok: of(FinalResult::RanOk),
            ran_failed: of(FinalResult::RanFailed),
            ignored: of(FinalResult::Ignored),
            duplicate: of(FinalResult::Duplicate),
            conflict: of(FinalResult::Conflict),
            parked: of(FinalResult::Parked),
            dead_lettered_without_run: of(FinalResult::DeadLetteredWithoutRun),
            rejected_before_claim: of(FinalResult::RejectedBeforeClaim),
            in_progress: of(FinalResult::InProgress),
            not_yet: of(FinalResult::NotYet),
            passed: of(FinalResult::Passed),
            unsettled: of(FinalResult::Unsettled),
            observed,
        }
    }
}
