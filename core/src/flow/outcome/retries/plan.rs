//! Decides when a message with durable retries is tried again, and which try is its last.
//!
//! The due time is that of the message's key in the queue, not that of its record, so that a key can be woken early.

use std::time::Duration;

use super::DurableRetries;
use crate::claim::{Claim, Failing, Rules};
use crate::clock::jittered;
use crate::error::ErrorChain;
use crate::flow::outcome::deferral;
use crate::flow::{AttemptError, Flow, Lease};
use crate::policy::{Backoff, Field, Policy};
use crate::queue_format::history;
use crate::store::queue::{History, UNTIL_OUTCOME};
use crate::store::queued_entry::{EntryKind, QueuedEntry};

pub(crate) const BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(600));
/// A message gets this many tries even if it has spent the period behind others.
const MIN_TRIES: u32 = 5;
/// From this retry on, delays are stretched, so that all blocked keys together retry once per `RETRY_INTERVAL`.
const FIRST_STRETCHED_RETRY: u32 = 3;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const MAX_STRETCH: Duration = Duration::from_secs(3600);
/// With a lower `max_attempts`, the starts of one deployment could use up a message's attempts.
const MIN_ATTEMPTS_TO_WAKE: u32 = 10;
/// The highest limit that every store can represent.
const UNLIMITED: u32 = i32::MAX.cast_unsigned();

/// Returns the durable retries that apply to a message from `entry`, or else from a broker.
pub(in crate::flow) fn retries_of(flow: &Flow, entry: Option<&QueuedEntry>) -> Option<DurableRetries> {
    match entry.map(|entry| entry.kind) {
        None | Some(EntryKind::Job) => flow.retries,
        // The setting may have been turned off since. The policy's limit would then dead-letter it without a try.
        Some(EntryKind::Stored) => Some(flow.retries.unwrap_or_default()),
        // A redrive waits for its outcomes, and an operator waits for the redrive.
        Some(EntryKind::Redriven) => None,
    }
}

/// Returns the rules of a claim request.
pub(in crate::flow) fn request_rules(flow: &Flow, entry: Option<&QueuedEntry>) -> Rules {
    let mut rules = flow.policy.rules();
    let is_durable = retries_of(flow, entry).is_some();
    if is_durable && !flow.policy.is_set(Field::MaxAttempts) {
        rules.max_failures = UNLIMITED;
    }
    if let Some(entry) = entry {
        rules.retention = UNTIL_OUTCOME;
        // A job without a history has no due time in the queue yet.
        if is_durable && (entry.kind == EntryKind::Stored || *entry.history() != History::default()) {
            rules.max_delay = Duration::ZERO;
        }
    }
    rules
}

/// Sets the rules with which a granted claim stores its failure.
pub(in crate::flow) fn set_failure_rules(flow: &Flow, entry: Option<&QueuedEntry>, claim: &mut Claim) {
    let Some(retries) = retries_of(flow, entry) else { return };
    claim.rules.max_delay = flow.policy.rules().max_delay;
    // An outage may have used up the period and the tries, and the first error after it must not be the last.
    let has_failed_enough = claim.counters.failures >= MIN_TRIES - 1 || !outlasts_outages(flow, entry);
    if has_period(flow, retries) && has_failed_enough && is_last_try(flow, retries, entry, claim) {
        claim.rules.max_failures = claim.counters.failures.saturating_add(1);
    }
}

/// A `max_attempts` that the user has set turns the default period off.
fn has_period(flow: &Flow, retries: DurableRetries) -> bool {
    !flow.policy.is_set(Field::MaxAttempts) || retries.period != DurableRetries::default().period
}

/// Returns whether `entry` counts only its failures since the last snooze, once it has waited for another `delay`.
///
/// A `max_age` says that the message may outlive the period. Within the period, the count must keep growing, because it
/// drives the backoff.
fn counts_since_snooze(flow: &Flow, entry: &QueuedEntry, delay: Duration) -> bool {
    let Some(retries) = retries_of(flow, Some(entry)) else { return false };
    flow.policy.is_set(Field::MaxAge)
        && has_period(flow, retries)
        // The history of such an entry does not count its failures.
        && !entry.has_other_source
        && entry.age().saturating_add(delay) >= retries.period
}

/// Lets a handler's snooze of `delay` end a run of failures. The record's count stays, for `max_attempts`.
pub(in crate::flow) fn record_snooze(flow: &Flow, lease: &Lease, delay: Duration) {
    if let Some(entry) = lease.held.queued.as_deref()
        && counts_since_snooze(flow, entry, delay)
    {
        entry.history().failures = 0;
    }
}

/// Returns whether the message waits in the store, and has done so for too long to wait for a dependency again. Returns
/// `None` if `max_age` decides that.
pub(in crate::flow) fn has_period_ended(flow: &Flow, lease: &Lease) -> Option<bool> {
    let entry = Some(lease.held.queued.as_deref()?);
    let retries = retries_of(flow, entry).filter(|_| !flow.policy.is_set(Field::MaxAge))?;
    Some(is_last_try(flow, retries, entry, lease.claim()))
}

/// Returns whether the message waits for an unavailable dependency without a limit. An embedded store may be on a device
/// where nobody can redrive it.
pub(in crate::flow) fn outlasts_outages(flow: &Flow, entry: Option<&QueuedEntry>) -> bool {
    flow.defaults.outlasts_outages
        && flow.client.store.timeline().is_some()
        && !flow.policy.is_set(Field::MaxAge)
        && retries_of(flow, entry).is_some_and(|retries| retries.period == DurableRetries::default().period)
}

fn is_last_try(flow: &Flow, retries: DurableRetries, entry: Option<&QueuedEntry>, claim: &Claim) -> bool {
    let age = || match (entry, flow.client.store.timeline()) {
        (Some(entry), _) => entry.age(),
        (None, Some(timeline)) => timeline.age_of(claim.first_at),
        (None, None) => flow.clock.wall().since(claim.first_at),
    };
    failed_tries(flow, entry, claim) >= MIN_TRIES - 1 && age() >= retries.period
}

fn failed_tries(flow: &Flow, entry: Option<&QueuedEntry>, claim: &Claim) -> u32 {
    let Some(entry) = entry else { return claim.counters.failures };
    let in_history = entry.history().failures;
    if counts_since_snooze(flow, entry, Duration::ZERO) {
        in_history
    } else {
        in_history.max(claim.counters.failures)
    }
}

/// The test harness replaces the default with a short backoff, which does not count as set.
fn has_own_backoff(policy: &Policy) -> bool {
    policy.is_set(Field::Backoff) || policy.backoff().initial != BACKOFF.initial
}

/// Returns whether the start of a worker makes failed messages due.
pub(crate) const fn wakes_at_start(policy: &Policy) -> bool {
    !policy.is_set(Field::MaxAttempts) || policy.rules().max_failures >= MIN_ATTEMPTS_TO_WAKE
}

/// Returns whether probes and successful retries make failed messages due.
pub(crate) fn wakes_early(policy: &Policy) -> bool {
    !policy.is_set(Field::MaxAttempts) && !has_own_backoff(policy)
}

/// The next try of a message.
pub(in crate::flow) struct NextTry {
    pub(in crate::flow) delay: Duration,
    pub(in crate::flow) history: History,
    /// `false` after a snooze.
    pub(in crate::flow) follows_failure: bool,
}

/// Plans the next try, and puts its delay into `attempt_error`. Returns `None` if that is no durable retry.
pub(in crate::flow) fn next_try(
    flow: &Flow,
    lease: &Lease,
    attempt_error: &mut AttemptError,
) -> Option<NextTry> {
    let entry = lease.held.queued.as_deref();
    let policy = &flow.policy;
    let retries = retries_of(flow, entry).filter(|_| !entry.is_some_and(|entry| entry.has_other_source))?;
    let earlier = entry.map(|entry| entry.history().clone()).unwrap_or_default();
    let tries = failed_tries(flow, entry, lease.claim()).saturating_add(1);
    let postponed = earlier.postponed.saturating_add(1);
    let backoff = |limit| backoff(flow, tries, deferral::age(&*flow.clock, lease), limit);
    let (delay, postponed, error) = match attempt_error {
        AttemptError::Postponed(delay) => {
            // An open breaker turns failures into delays, and such a message is still retrying.
            let is_breaker_open = flow.control.as_ref().is_some_and(|control| control.is_breaker_open());
            let last_error = earlier.last_error.filter(|_| is_breaker_open);
            return Some(NextTry {
                delay: *delay,
                history: History { postponed, last_error, ..earlier },
                follows_failure: false,
            });
        }
        AttemptError::Unavailable { delay, error } => {
            if entry.is_some() {
                // Without an entry, nothing has counted these tries, so the delay follows from the age.
                let limit = if policy.is_set(Field::MaxAge) { policy.max_age() } else { retries.period };
                *delay = backoff(if outlasts_outages(flow, entry) { Duration::MAX } else { limit });
            }
            (*delay, 0, error.clone())
        }
        AttemptError::Failed { failing: Failing::Retry { delay }, requested_delay, error } => {
            match requested_delay {
                Some(requested) => *delay = (*requested).min(retries.period.max(policy.rules().max_delay)),
                None if has_own_backoff(policy) => {}
                None if policy.is_set(Field::MaxAttempts) => *delay = backoff(Duration::MAX),
                None => *delay = backoff(retries.period),
            }
            (*delay, requested_delay.map_or(0, |_| postponed), error.as_ref().map(ErrorChain::shortened))
        }
        _ => return None,
    };
    Some(NextTry {
        delay,
        history: History {
            postponed,
            ..history(tries, Some(error.as_deref().unwrap_or("the handler asked for a retry")))
        },
        follows_failure: true,
    })
}

/// Returns the delay after `tries` failed tries, of a message whose period ends when its `age` reaches `limit`.
fn backoff(flow: &Flow, tries: u32, age: Duration, limit: Duration) -> Duration {
    // Early tries, as at each start of a rollout, must not give a recent failure the delays of an old one.
    let ceiling = BACKOFF.ceiling(tries).min(age.saturating_mul(2).saturating_add(BACKOFF.initial));
    let mut delay = jittered(&*flow.clock, ceiling, 0.5..1.0);
    let left = limit.saturating_sub(age);
    if tries >= FIRST_STRETCHED_RETRY {
        // Full jitter lets some keys retry soon, and they discover the end of an outage for the others.
        let spread = (2 * RETRY_INTERVAL).saturating_mul(flow.schedule.blocked_keys()).min(MAX_STRETCH);
        delay = delay.max(jittered(&*flow.clock, spread, 0.0..1.0));
    }
    delay.min(left.max(BACKOFF.ceiling(if tries < MIN_TRIES { tries } else { 1 })))
}
