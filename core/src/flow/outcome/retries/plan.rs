//! Decides when a message with durable retries is tried again, and which try is its last.
//!
//! The due time is that of the message's key in the queue, not that of its record, so that a key can be woken early.

use std::time::Duration;

use super::resolve::EarlyRetries;
use super::resolve::RetryLimits;
use crate::claim::{Claim, Failing, Rules};
use crate::clock::{Timestamp, jittered};
use crate::error::ErrorChain;
use crate::flow::execution::crash_loop;
use crate::flow::outcome::deferral;
use crate::flow::{AttemptError, Flow, Lease, LoadedMessage, Message};
use crate::message::format::celery;
use crate::policy::Backoff;
use crate::queue_format::history;
use crate::store::queue::{History, UNTIL_OUTCOME};
use crate::store::queued_entry::{EntryKind, QueuedEntry};

pub(crate) const BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(600));
/// A message gets this many tries even if it has reached its deadline before them.
const MIN_TRIES: u32 = 5;
/// From this retry on, delays are stretched, so that all blocked keys together retry once per `RETRY_INTERVAL`.
const FIRST_STRETCHED_RETRY: u32 = 3;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const MAX_STRETCH: Duration = Duration::from_secs(3600);
/// For `BLOCKING_PERIOD`, a message that blocks a whole partition or queue waits at most this long. Nothing else could
/// discover the end of an outage for it.
const MAX_BLOCKING_DELAY: Duration = Duration::from_secs(30);
const BLOCKING_PERIOD: Duration = Duration::from_mins(15);

/// Returns whether a message from `entry`, or else from a broker, has durable retries.
pub(in crate::flow) fn is_durable(flow: &Flow, entry: Option<&QueuedEntry>) -> bool {
    match entry.map(|entry| entry.kind) {
        None | Some(EntryKind::Job) => flow.retries.durable.is_some(),
        // The setting may have been turned off since. The policy's limit would then dead-letter it without a try.
        Some(EntryKind::Stored) => true,
        // A redrive waits for its outcomes, and an operator waits for the redrive.
        Some(EntryKind::Redriven) => false,
    }
}

pub(in crate::flow) fn limits(flow: &Flow, entry: Option<&QueuedEntry>) -> RetryLimits {
    if is_durable(flow, entry) { flow.retries.durable_limits } else { flow.retries.plain_limits }
}

/// Returns the rules of a claim request.
pub(in crate::flow) fn request_rules(flow: &Flow, entry: Option<&QueuedEntry>) -> Rules {
    let mut rules = flow.policy.rules();
    rules.max_failures = limits(flow, entry).max_attempts;
    rules.max_crashes = crash_loop::store_limit(rules.max_crashes);
    if let Some(entry) = entry {
        rules.retention = UNTIL_OUTCOME;
        // A job without a history has no due time in the queue yet.
        let has_due_time = entry.kind == EntryKind::Stored || *entry.history() != History::default();
        if has_due_time && is_durable(flow, Some(entry)) {
            rules.max_delay = Duration::ZERO;
        }
    }
    rules
}

/// Sets the rules with which a granted claim stores the failure of `message`.
pub(in crate::flow) fn set_failure_rules(flow: &Flow, message: LoadedMessage<'_>, claim: &mut Claim) {
    let entry = message.queued().map(|entry| &**entry);
    if message.is_retried_by_caller && !is_durable(flow, entry) {
        return;
    }
    claim.rules.max_delay = flow.policy.rules().max_delay;
    // An outage may have used up the deadline and the tries, and the first error after it must not be the last.
    let has_failed_enough = claim.counters.failures >= MIN_TRIES - 1 || !limits(flow, entry).outlasts_outages;
    if has_failed_enough && is_last_try(flow, entry, claim, celery::eta(message.delivery)) {
        claim.rules.max_failures = claim.counters.failures.saturating_add(1);
    }
}

/// Returns whether the message has reached its deadline, and is in at least its fifth try.
pub(in crate::flow) fn is_last_try(
    flow: &Flow,
    entry: Option<&QueuedEntry>,
    claim: &Claim,
    eta: Option<Timestamp>,
) -> bool {
    let age = || deferral::age_of_claim(&*flow.clock, flow.client.store.timeline(), entry, claim, eta);
    failed_tries(entry, claim) >= MIN_TRIES - 1 && age() >= limits(flow, entry).deadline
}

/// Only an entry's history also counts the tries that found a dependency unavailable.
fn failed_tries(entry: Option<&QueuedEntry>, claim: &Claim) -> u32 {
    let in_history = entry.map_or(0, |entry| entry.history().failures);
    in_history.max(claim.counters.failures)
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
    message: &Message,
    attempt_error: &mut AttemptError,
) -> Option<NextTry> {
    let entry = lease.held.queued.as_deref();
    if !is_durable(flow, entry) || entry.is_some_and(|entry| entry.has_other_source) {
        return None;
    }
    let RetryLimits { deadline, outlasts_outages, .. } = flow.retries.durable_limits;
    let earlier = entry.map(|entry| entry.history().clone()).unwrap_or_default();
    let tries = failed_tries(entry, lease.claim()).saturating_add(1);
    let postponed = earlier.postponed.saturating_add(1);
    let backoff = |limit| {
        let age = deferral::age(&*flow.clock, lease);
        backoff(flow, tries, age, limit, max_blocking_delay(flow, message, age))
    };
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
            // Without an entry, nothing has counted these tries, so the delay follows from the age.
            if entry.is_some() {
                *delay = backoff(if outlasts_outages { Duration::MAX } else { deadline });
            }
            (*delay, 0, error.clone())
        }
        AttemptError::Failed { failing: Failing::Retry { delay }, requested_delay, error } => {
            match requested_delay {
                Some(requested) => *delay = (*requested).min(deadline.max(flow.policy.rules().max_delay)),
                None if flow.retries.has_own_backoff => {}
                None => *delay = backoff(deadline),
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

/// Returns the limit on the backoff of `message`, if it has one because it blocks its partition or queue.
fn max_blocking_delay(flow: &Flow, message: &Message, age: Duration) -> Option<Duration> {
    // A total outage aligns the wait with others, which lengthens it.
    let max = if flow.batches.outage.is_on() { MAX_BLOCKING_DELAY / 2 } else { MAX_BLOCKING_DELAY };
    let wakes_early = flow.retries.early_retries == EarlyRetries::Always;
    (message.blocks_partition(flow) && wakes_early && age < BLOCKING_PERIOD).then_some(max)
}

/// Returns the delay after `tries` failed tries, of a message whose retries end when its `age` reaches `limit`.
fn backoff(flow: &Flow, tries: u32, age: Duration, limit: Duration, max: Option<Duration>) -> Duration {
    // Early tries, as at each start of a rollout, must not give a recent failure the delays of an old one.
    let ceiling = BACKOFF.ceiling(tries).min(age.saturating_mul(2).saturating_add(BACKOFF.initial));
    let mut delay = jittered(&*flow.clock, ceiling.min(max.unwrap_or(Duration::MAX)), 0.5..1.0);
    let left = limit.saturating_sub(age);
    // Nothing counts the messages that wait at their broker, or could end their delays early.
    let is_counted = flow.retries.waits_in_store() && flow.client.store.queue().is_some();
    if tries >= FIRST_STRETCHED_RETRY && is_counted && max.is_none() {
        // Full jitter lets some keys retry soon, and they discover the end of an outage for the others.
        let spread = (2 * RETRY_INTERVAL).saturating_mul(flow.schedule.blocked_keys()).min(MAX_STRETCH);
        delay = delay.max(jittered(&*flow.clock, spread, 0.0..1.0));
    }
    delay.min(left.max(BACKOFF.ceiling(if tries < MIN_TRIES { tries } else { 1 })))
}
