//! Implements `Observe` and `Off` by overriding the store's responses.
//!
//! These modes take the same path as `Enforce`, but every message may run, every completion counts as stored, and no
//! failure counts as an attempt. `Observe` also counts the store's actual responses.
//!
//! The modes are not a wrapper around the store. A wrapper could not know in which mode an attempt began, and would
//! never see a message without an ID.
//!
//! Invariants:
//!
//! - `Observe` runs every message that can be decoded. It suspends conflict detection, lane order, and the invariants
//!   "Store before settle", "One live claim", "Poison isolation" and "No lost dead letters" of ARCHITECTURE.md.
//!   Tested by `observe_runs_the_handler_for_every_claim_response`.
//! - An attempt ends in the mode in which it began.
//!   Tested by `attempt_claimed_in_enforce_mode_finishes_in_enforce_mode`.

use std::time::Duration;

use sha2::{Digest, Sha256};

use super::claim::{Claimed, NoLease, Subject};
use super::disposition::{Disposition, Later, Settled, Unsettled};
use super::execution::crash_loop;
use super::reports::observed::Observation;
use super::{AttemptError, Flow, Lease};
use crate::claim::{Failing, SettleAnswer, Stage, Standing, Token};
use crate::error::{StoreError, StoreErrorKind};
use crate::logs::repeats::log_repeated;
use crate::message::delivery::Delivery;
use crate::message::id::{DedupKey, MessageId};
use crate::mode::Mode;

/// The timeout of calls whose response a handler can do without, such as a claim in `Observe` mode.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long `Observe` bypasses a store that has failed.
const BYPASS_PERIOD: Duration = Duration::from_secs(5);

/// Returns the timeout for a claim, or `None` if the store is not called.
pub(super) fn store_timeout(flow: &Flow, mode: Mode) -> Option<Duration> {
    match mode {
        Mode::Enforce => Some(flow.client.call_timeout()),
        Mode::Observe if !flow.reports.observer.is_store_bypassed(flow.clock.monotonic()) => {
            Some(flow.client.call_timeout().min(SHORT_TIMEOUT))
        }
        Mode::Observe | Mode::Off => None,
    }
}

/// Applies `mode` to the result of a claim. Outside `Enforce`, a message that was refused gets a lease without a
/// claim.
pub(super) fn apply_to_claim(flow: &Flow, mode: Mode, subject: Subject<'_>, claimed: Claimed) -> Claimed {
    if mode.is_enforced() {
        return claimed;
    }
    let no_id = subject.message().and_then(|message| message.state.no_id());
    let position = subject.position();
    let delivery = subject.message().map(|message| message.delivery);
    // The handler could not read it either, so it is dead-lettered in every mode.
    if delivery.is_some_and(|delivery| delivery.decode_error().is_some()) && no_id.is_some() {
        return claimed;
    }
    let at = position.as_ref().map(tracing::field::display);
    let observation = match (&claimed, no_id) {
        (Err(NoLease::Skipped), _) => return claimed,
        (_, Some(problem)) => {
            tracing::debug!(position = at, %problem, "the message has no usable ID, but runs in this mode");
            Observation::Rejected
        }
        // Steps are not read in this mode, so every crash counts.
        (Ok(lease), _) if crash_loop::has_reached_limit(flow, lease.claim()) => Observation::DeadLetter,
        (Ok(lease), _) if lease.claim().stage == Stage::Run => Observation::Run,
        (Ok(_), _) => Observation::DeadLetter,
        (Err(NoLease::Behind | NoLease::Duplicate(_) | NoLease::SettledByBatch(_)), _) => return claimed,
        (Err(NoLease::Completed(_) | NoLease::Failed(_)), _) => Observation::Duplicate,
        (Err(NoLease::Conflict), _) => {
            let key = subject.dedup_key().map(tracing::field::display);
            tracing::warn!(
                key,
                position = at,
                "the message ID was already used for a message with different content, but the message runs in this mode{}",
                super::claim::unclaimed::conflict_suffix(flow)
            );
            Observation::Conflict
        }
        (Err(NoLease::Wait(Later::NotYet, _)), _) => Observation::NotYet,
        (Err(NoLease::Wait(..)), _) => Observation::InProgress,
        (Err(NoLease::StoreNotCalled), _) => Observation::Unknown,
        (Err(NoLease::Error(error)), _) => {
            bypass_store(flow, error);
            if error.kind() == StoreErrorKind::Undecodable {
                Observation::DeadLetter
            } else {
                Observation::Unknown
            }
        }
    };
    if mode == Mode::Observe && subject.message().is_none_or(|message| message.mark_observed()) {
        flow.reports.observer.count(observation);
    }
    match subject.dedup_key() {
        _ if observation == Observation::Run => claimed,
        Some(key) => Ok(Lease::unclaimed(flow, key.clone(), position, mode)),
        None => Ok(lease_without_key(flow, delivery)),
    }
}

/// Counts work that runs without a usable key. `Enforce` would have rejected it.
pub(crate) fn count_missing_key(flow: &Flow) {
    if flow.mode.get() == Mode::Observe {
        flow.reports.observer.count(Observation::Rejected);
    }
}

/// Returns whether a completion is written to the store at all.
pub(super) fn needs_write(flow: &Flow, lease: &Lease) -> bool {
    let needs_write = lease.is_claimed() && store_timeout(flow, lease.mode).is_some();
    if lease.is_claimed() && !needs_write {
        flow.reports.observer.count(Observation::NotStored);
    }
    needs_write
}

/// Applies the mode of `lease` to the store's response to a completion. Outside `Enforce`, a failed write counts as
/// applied.
pub(super) fn apply_to_write(
    flow: &Flow,
    lease: &Lease,
    response: Result<SettleAnswer, StoreError>,
) -> Result<SettleAnswer, StoreError> {
    match response {
        Ok(SettleAnswer::Refused(refusal)) if !lease.is_enforced() => {
            drop(flow.client.count_refusal(refusal))
        }
        Err(error) if !lease.is_enforced() => bypass_store(flow, &error),
        response => return response,
    }
    flow.reports.observer.count(Observation::NotStored);
    Ok(SettleAnswer::Applied(Standing::Completed))
}

/// Decides what happens to an unsuccessful message outside `Enforce`. A rejected or parked message is retried,
/// because it would be lost without a dead letter.
pub(super) fn dispose_failure(flow: &Flow, lease: &Lease, attempt_error: AttemptError) -> Disposition {
    let retry_after = match attempt_error {
        AttemptError::Ignored if lease.mode == Mode::Observe => return Disposition::Settle(Settled::Ignored),
        AttemptError::Ignored => return Disposition::Settle(Settled::Passed { result: None }),
        AttemptError::Stopped(Unsettled::Cancelled) => return Disposition::Unsettled(Unsettled::Cancelled),
        AttemptError::Failed { failing, requested_delay, .. } => {
            if lease.is_claimed() {
                flow.reports.observer.count(if matches!(failing, Failing::Retry { .. }) {
                    Observation::Failed
                } else {
                    Observation::FailedPermanently
                });
            }
            requested_delay.unwrap_or_default().min(flow.policy.rules().max_delay)
        }
        AttemptError::Stopped(problem) => {
            let (key, position, attempt) = lease.log_fields();
            log_repeated!(warn, flow.client.repeats, problem;
                %key, position, attempt, %problem, "the handler's writes or outbox messages were not committed");
            Duration::ZERO
        }
        AttemptError::Postponed(delay) | AttemptError::Unavailable { delay, .. } => delay,
        AttemptError::DeadLetterPending(_) | AttemptError::HeldBack => Duration::ZERO,
    };
    Disposition::Later { why: Later::FailedUncharged, retry_after }
}

/// Stops calling a failed store for a while, so that messages don't wait for it and the log does not fill up.
fn bypass_store(flow: &Flow, error: &StoreError) {
    let now = flow.clock.monotonic();
    if (error.kind() == StoreErrorKind::Unavailable || error.is_fatal())
        && !flow.reports.observer.is_store_bypassed(now)
    {
        tracing::warn!(%error, "the store failed; messages run without it");
        flow.reports.observer.bypass_store(now.saturating_add(BYPASS_PERIOD));
    }
}

/// Returns a lease without a claim for a message that has no ID. A substitute ID is derived from the position, so
/// that it is the same on every attempt. It is random if the position has no offset. Its prefix can't occur in a real
/// ID.
pub(crate) fn lease_without_key(flow: &Flow, delivery: Option<&Delivery>) -> Lease {
    let position = delivery.map(|delivery| delivery.position().clone());
    let event = delivery.and_then(Delivery::event_index).map(|index| format!("#{index}")).unwrap_or_default();
    let id_bytes = match position.as_ref().filter(|position| position.offset().is_some()) {
        Some(position) => Sha256::digest(format!("{position}{event}")).to_vec(),
        None => Token::random().as_bytes().to_vec(),
    };
    let id = MessageId::internal(&hex::encode(id_bytes));
    Lease::unclaimed(flow, DedupKey::new(flow.identifier.scope.clone(), id), position, Mode::Off)
}
