//! The state machine of a key, as pure functions of record, request and time.
//!
//! Every store runs these functions, or a translation of them, atomically: the read, the decision and the write form
//! one critical section. The functions use no clock and no I/O, so tests can compare them with a small model for any
//! sequence of calls.

// Invariants:
//
// - The same key with a different fingerprint is a conflict.
//   Tested by `conflict_in_every_state`.
// - An expired record reads as absent immediately. Purging needs no scan.
//   Tested by `expired_record_is_absent_before_purge`.

use std::time::Duration;

use super::{
    Claim, ClaimAnswer, ClaimRequest, Ended, EndedBy, Failing, Fence, ForceAnswer, ForgetAnswer, Phase,
    Record, Refusal, SettleAnswer, Stage, Standing, Token, Transition,
};
use crate::clock::Timestamp;
use crate::outcome::{FailReason, Failed, Outcome, StoredResult};

/// The number of interruptions after which a key runs in isolation.
const INTERRUPTIONS_BEFORE_ISOLATION: u32 = 2;
/// The text that replaces an erased error.
pub(crate) const ERASED: &str = "[erased]";

/// The change that the store must make to a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Leave the record unchanged.
    Keep,
    /// Insert or replace the record.
    Put(Record),
    /// Delete the record.
    Remove,
}

impl Change {
    /// Applies the change to the record in `slot`.
    pub fn apply_to(self, slot: &mut Option<Record>) {
        match self {
            Self::Keep => {}
            Self::Put(record) => *slot = Some(record),
            Self::Remove => *slot = None,
        }
    }
}

/// Handles a claim request. Returns the change to the record and the response.
///
/// `next_fence` is the fencing token for the new claim, and is used only if the key is acquired. If necessary, it is
/// raised above the record's fencing token.
#[must_use]
pub fn claim(
    record: Option<&Record>,
    request: &ClaimRequest,
    now: Timestamp,
    next_fence: Fence,
) -> (Change, ClaimAnswer) {
    let Some(old) = record.filter(|record| !record.is_expired(now)) else {
        let fence = record.map_or(next_fence, |record| next_fence.max(record.fence.next()));
        return acquire(new_record(request, now, fence), request, now, Stage::Run);
    };
    if let (Some(stored), Some(requested)) = (&old.fingerprint, &request.fingerprint)
        && stored.conflicts_with(requested)
    {
        return (Change::Keep, ClaimAnswer::Conflict);
    }

    let with_fingerprint = || Record { fingerprint: old.fingerprint.or(request.fingerprint), ..old.clone() };
    let (mut record, stage) = match &old.phase {
        Phase::Completed(outcome) => return (Change::Keep, ClaimAnswer::Completed(outcome.clone())),
        Phase::Failed(failed) => return (Change::Keep, ClaimAnswer::Failed(failed.clone())),
        Phase::InProgress { token, .. } if *token == request.token => {
            return retried_claim(with_fingerprint(), request, now);
        }
        Phase::InProgress { lease_until, .. } if now < *lease_until => {
            let retry_after = lease_until.since(now).min(request.rules.lease);
            return (Change::Keep, ClaimAnswer::InProgress { retry_after });
        }
        Phase::InProgress { stage: Stage::DeadLetter(reason), .. } | Phase::Owed(reason) => {
            (with_fingerprint(), Stage::DeadLetter(reason.clone()))
        }
        Phase::InProgress { started, alone, .. } => {
            let mut record = with_fingerprint();
            count_interruption(&mut record, *started, *alone);
            let stage = next_stage(&record, request);
            (record, stage)
        }
        Phase::Released { not_before } => {
            let until = (*not_before).min(now.after(request.rules.max_delay));
            if now < until {
                return (Change::Keep, ClaimAnswer::NotYet { until, retry_after: until.since(now) });
            }
            (with_fingerprint(), next_stage(old, request))
        }
    };
    record.fence = next_fence.max(record.fence.next());
    acquire(record, request, now, stage)
}

fn new_record(request: &ClaimRequest, now: Timestamp, fence: Fence) -> Record {
    Record {
        phase: Phase::Released { not_before: now },
        fingerprint: request.fingerprint,
        counters: super::Counters::default(),
        generation: fence,
        fence,
        first_at: now,
        expires_at: now,
        ended: None,
    }
}

/// Counts an expired lease as an interruption if the handler had started, and also as a crash if it ran in isolation.
pub(crate) const fn count_interruption(record: &mut Record, started: bool, alone: bool) {
    if started {
        record.counters.interruptions = record.counters.interruptions.saturating_add(1);
        if alone {
            record.counters.crashes = record.counters.crashes.saturating_add(1);
        }
    }
}

/// Returns the stage of the next claim, which publishes a dead letter if a limit has been reached.
fn next_stage(record: &Record, request: &ClaimRequest) -> Stage {
    if record.counters.crashes >= request.rules.max_crashes {
        Stage::DeadLetter(FailReason::CrashLoop)
    } else if record.counters.failures >= request.rules.max_failures {
        Stage::DeadLetter(FailReason::Attempts)
    } else {
        Stage::Run
    }
}

fn acquire(
    mut record: Record,
    request: &ClaimRequest,
    now: Timestamp,
    stage: Stage,
) -> (Change, ClaimAnswer) {
    let runs_handler = stage == Stage::Run;
    let alone = runs_handler && record.counters.interruptions >= INTERRUPTIONS_BEFORE_ISOLATION;
    let phase = Phase::InProgress {
        token: request.token,
        lease_until: now.after(request.rules.lease),
        stage,
        // An isolated handler must first wait for the other handlers, so it has not started yet.
        started: runs_handler && request.started && !alone,
        alone,
    };
    set_claimed_phase(&mut record, request, now, phase);
    let response = acquired_response(&record, request);
    (Change::Put(record), response)
}

/// Handles a retry of the request that created the current claim, whose response was lost. Returns the same claim
/// with a renewed lease.
fn retried_claim(mut record: Record, request: &ClaimRequest, now: Timestamp) -> (Change, ClaimAnswer) {
    if let Phase::InProgress { stage, started, alone, .. } = record.phase.clone() {
        let lease_until = now.after(request.rules.lease);
        let phase = Phase::InProgress { token: request.token, lease_until, stage, started, alone };
        set_claimed_phase(&mut record, request, now, phase);
    }
    let response = acquired_response(&record, request);
    (Change::Put(record), response)
}

fn set_claimed_phase(record: &mut Record, request: &ClaimRequest, now: Timestamp, phase: Phase) {
    record.phase = phase;
    record.expires_at = now.after(request.rules.retention.max(request.rules.lease));
}

fn acquired_response(record: &Record, request: &ClaimRequest) -> ClaimAnswer {
    let (stage, alone) = match &record.phase {
        Phase::InProgress { stage, alone, .. } => (stage.clone(), *alone),
        _ => (Stage::Run, false),
    };
    ClaimAnswer::Acquired(Claim {
        key: request.key.clone(),
        token: request.token,
        fence: record.fence,
        generation: record.generation,
        stage,
        counters: record.counters,
        interrupted: record.counters.interruptions > 0,
        alone,
        first_at: record.first_at,
        rules: request.rules,
    })
}

/// Handles a transition requested by the owner of `claim`. Returns the change to the record and the response.
/// `max_result` is the store's limit on the size of a result, in bytes.
#[must_use]
pub fn settle(
    record: Option<&Record>,
    claim: &Claim,
    transition: &Transition,
    now: Timestamp,
    max_result: usize,
) -> (Change, SettleAnswer) {
    let refuse = |refusal| (Change::Keep, SettleAnswer::Refused(refusal));
    let max_result = max_result.min(claim.rules.max_result);
    let Some(old) = record.filter(|record| !record.is_expired(now)) else {
        return refuse(Refusal::Superseded);
    };
    if old.generation != claim.generation {
        return refuse(Refusal::Superseded);
    }
    if let Some(ended) = old.ended.filter(|ended| ended.token == claim.token && ended.fence == claim.fence)
        && let Some(standing) = already_applied(old, ended.by, transition, now, max_result)
    {
        return (Change::Keep, SettleAnswer::Applied(standing));
    }
    match &old.phase {
        Phase::InProgress { token, stage, started, alone, .. }
            if *token == claim.token && old.fence == claim.fence =>
        {
            let held = ActiveClaim { token: *token, stage, started: *started, alone: *alone };
            match apply_transition(old, &held, claim, transition, now, max_result) {
                Some((record, standing)) => (Change::Put(record), SettleAnswer::Applied(standing)),
                None => refuse(Refusal::AlreadyEnded),
            }
        }
        _ if claim.fence < old.fence => refuse(Refusal::TakenOver),
        _ => refuse(Refusal::AlreadyEnded),
    }
}

/// Returns the key's state if `transition` is a retry of the request that ended the claim.
fn already_applied(
    record: &Record,
    by: EndedBy,
    transition: &Transition,
    now: Timestamp,
    max_result: usize,
) -> Option<Standing> {
    let still_held = record.ended.is_some_and(|ended| ended.fence == record.fence);
    match (&record.phase, by, transition) {
        (Phase::Completed(outcome), EndedBy::Complete, Transition::Complete { result })
            if outcome.result == StoredResult::within(result.clone(), max_result) =>
        {
            Some(Standing::Completed)
        }
        (Phase::Failed(_), EndedBy::DeadLettered, Transition::DeadLettered) => Some(Standing::DeadLettered),
        (Phase::Released { not_before }, EndedBy::Retry, Transition::Fail(Failing::Retry { .. }))
        | (Phase::Released { not_before }, EndedBy::Release, Transition::Release { .. }) => {
            Some(Standing::Released { until: *not_before, retry_after: not_before.since(now) })
        }
        (Phase::Owed(reason), EndedBy::Release, Transition::Release { .. }) => {
            Some(Standing::OwedUnclaimed(reason.clone()))
        }
        // A retried failure is recognized only while the same claim holds the key. After a takeover, the new owner
        // publishes the dead letter.
        (
            Phase::InProgress { stage: Stage::DeadLetter(reason), .. },
            EndedBy::Retry,
            Transition::Fail(Failing::Retry { .. }),
        )
        | (
            Phase::InProgress { stage: Stage::DeadLetter(reason), .. },
            EndedBy::ForGood,
            Transition::Fail(Failing::ForGood(_)),
        ) if still_held => Some(Standing::Owed(reason.clone())),
        _ => None,
    }
}

/// The fields of `Phase::InProgress` for the claim that currently holds the key.
struct ActiveClaim<'a> {
    token: Token,
    stage: &'a Stage,
    started: bool,
    alone: bool,
}

/// Applies the owner's transition. Returns `None` if the claim's stage does not allow it.
///
/// An expired lease does not matter here. The key has not been taken over, so no other handler has run.
fn apply_transition(
    old: &Record,
    held: &ActiveClaim<'_>,
    claim: &Claim,
    transition: &Transition,
    now: Timestamp,
    max_result: usize,
) -> Option<(Record, Standing)> {
    let mut record = old.clone();
    let rules = &claim.rules;
    let in_progress_phase = |stage: Stage, started: bool| Phase::InProgress {
        token: held.token,
        lease_until: now.after(rules.lease),
        alone: held.alone && stage == Stage::Run,
        stage,
        started,
    };
    let claimable_at = |delay: Duration| now.after(delay.min(rules.max_delay));
    let (phase, standing, ended_by) = match (transition, held.stage) {
        (Transition::Started, Stage::Run) => (in_progress_phase(Stage::Run, true), Standing::Held, None),
        (Transition::Renew, stage) => (in_progress_phase(stage.clone(), held.started), Standing::Held, None),
        (Transition::Complete { result }, Stage::Run) => {
            let result = StoredResult::within(result.clone(), max_result);
            let attempt = record.counters.attempts().saturating_add(1);
            let outcome = Outcome { result, at: now, attempt };
            (Phase::Completed(outcome), Standing::Completed, Some(EndedBy::Complete))
        }
        (Transition::Fail(Failing::Retry { delay }), Stage::Run) => {
            record.counters.failures = record.counters.failures.saturating_add(1);
            if record.counters.failures >= rules.max_failures {
                let stage = Stage::DeadLetter(FailReason::Attempts);
                (in_progress_phase(stage, false), Standing::Owed(FailReason::Attempts), Some(EndedBy::Retry))
            } else {
                let until = claimable_at(*delay);
                let standing = Standing::Released { until, retry_after: until.since(now) };
                (Phase::Released { not_before: until }, standing, Some(EndedBy::Retry))
            }
        }
        (Transition::Fail(Failing::ForGood(reason)), Stage::Run) => {
            let reason = reason.clone().cut();
            let stage = Stage::DeadLetter(reason.clone());
            (in_progress_phase(stage, false), Standing::Owed(reason), Some(EndedBy::ForGood))
        }
        (Transition::DeadLettered, Stage::DeadLetter(reason)) => {
            // The attempt that rejected or parked the message is not included in the counters.
            let uncounted = u32::from(matches!(reason, FailReason::Rejected(_) | FailReason::Parked(_)));
            let attempts = record.counters.attempts().saturating_add(uncounted);
            let failed = Failed { reason: reason.clone(), at: now, attempts };
            (Phase::Failed(failed), Standing::DeadLettered, Some(EndedBy::DeadLettered))
        }
        (Transition::Release { delay }, Stage::Run) => {
            let until = claimable_at(*delay);
            let standing = Standing::Released { until, retry_after: until.since(now) };
            (Phase::Released { not_before: until }, standing, Some(EndedBy::Release))
        }
        (Transition::Release { .. }, Stage::DeadLetter(reason)) => {
            let standing = Standing::OwedUnclaimed(reason.clone());
            (Phase::Owed(reason.clone()), standing, Some(EndedBy::Release))
        }
        (Transition::Started | Transition::Complete { .. } | Transition::Fail(_), Stage::DeadLetter(_))
        | (Transition::DeadLettered, Stage::Run) => return None,
    };
    let is_still_held = matches!(phase, Phase::InProgress { .. });
    record.phase = phase;
    record.expires_at =
        now.after(if is_still_held { rules.retention.max(rules.lease) } else { rules.retention });
    if let Some(by) = ended_by {
        record.ended = Some(Ended { token: claim.token, fence: claim.fence, by });
    }
    Some((record, standing))
}

/// Deletes a key's record, unless that could duplicate an effect or lose a dead letter.
#[must_use]
pub fn forget(record: Option<&Record>, now: Timestamp) -> (Change, ForgetAnswer) {
    let Some(old) = record.filter(|record| !record.is_expired(now)) else {
        let change = if record.is_some() { Change::Remove } else { Change::Keep };
        return (change, ForgetAnswer::Absent);
    };
    match &old.phase {
        Phase::InProgress { .. } if old.is_live(now) => (Change::Keep, ForgetAnswer::RefusedLive),
        Phase::Owed(_) | Phase::InProgress { stage: Stage::DeadLetter(_), .. } => {
            (Change::Keep, ForgetAnswer::RefusedOwed)
        }
        _ => (Change::Remove, ForgetAnswer::Forgotten),
    }
}

/// Resets a key so that it runs again as a new generation. This works in every phase, unless a claim is live.
///
/// The fingerprint is retained, because a forced run is still the same operation.
#[must_use]
pub fn force(
    record: Option<&Record>,
    now: Timestamp,
    next_fence: Fence,
    retention: Duration,
) -> (Change, ForceAnswer) {
    let Some(old) = record.filter(|record| !record.is_expired(now)) else {
        return (Change::Keep, ForceAnswer::Absent);
    };
    if old.is_live(now) {
        return (Change::Keep, ForceAnswer::RefusedLive);
    }
    let fence = next_fence.max(old.fence.next());
    let record = Record {
        phase: Phase::Released { not_before: now },
        fingerprint: old.fingerprint,
        counters: super::Counters::default(),
        generation: fence,
        fence,
        first_at: now,
        expires_at: now.after(retention),
        ended: None,
    };
    (Change::Put(record), ForceAnswer::Forced(fence))
}

/// Removes the result or the error's text from the outcome of `generation`, and changes nothing else. The response is
/// `false` if the record has another generation or no outcome.
#[must_use]
pub fn erase_outcome(record: Option<&Record>, generation: Fence) -> (Change, bool) {
    let Some(mut record) = record.cloned() else { return (Change::Keep, true) };
    match &mut record.phase {
        _ if record.generation != generation => return (Change::Keep, false),
        // Duplicates are told that there was a result, and that it is not stored.
        Phase::Completed(outcome) => outcome.result = StoredResult::NotKept { len: ERASED.len() as u64 },
        Phase::Failed(Failed { reason: FailReason::Rejected(text) | FailReason::Parked(text), .. }) => {
            ERASED.clone_into(text);
        }
        Phase::Failed(_) => return (Change::Keep, true),
        _ => return (Change::Keep, false),
    }
    (Change::Put(record), true)
}
