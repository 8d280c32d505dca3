//! Delays a message without counting an attempt, after `Failure::unavailable` or `Failure::snooze`, until it reaches
//! its deadline.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::retries::plan;
use crate::claim::{Claim, Failing};
use crate::clock::{Clock, Timestamp, jittered};
use crate::error::ErrorChain;
use crate::flow::execution::attempt::retry_error;
use crate::flow::{AttemptError, Flow, Lease};
use crate::outcome::{FailReason, SNOOZED_TOO_LONG, UNAVAILABLE_TOO_LONG};
use crate::store::queued_entry::{EntryKind, QueuedEntry};
use crate::store::timeline::Timeline;

pub(in crate::flow) const MIN_SNOOZE: Duration = Duration::from_millis(50);
const MIN_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(30);
/// How long an outage is still reported after the last retry was due, which gives that retry time to fail again.
const REPORT_MARGIN: Duration = Duration::from_secs(10);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The last error of an unavailable dependency, and the time until which it is reported.
///
/// The report ends by time, because the retry may run in another process, and because the success of another message
/// says nothing about this dependency.
#[derive(Debug, Default)]
pub(crate) struct Outage {
    last: Mutex<Option<(Duration, String)>>,
    next_warning_at: Mutex<Duration>,
}

impl Outage {
    fn lock(&self) -> MutexGuard<'_, Option<(Duration, String)>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, until: Duration, error: &str) {
        let mut last = self.lock();
        let until = last.as_ref().map_or(until, |(earlier, _)| until.max(*earlier));
        *last = Some((until, error.to_owned()));
    }

    /// Limits the warnings, because every waiting message reports the same outage again and again.
    pub(in crate::flow) fn may_warn(&self, now: Duration) -> bool {
        let mut next = self.next_warning_at.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = *next <= now;
        if is_due {
            *next = now + WARNING_INTERVAL;
        }
        is_due
    }

    pub(crate) fn last_error(&self, now: Duration) -> Option<String> {
        self.lock().as_ref().filter(|(until, _)| now < *until).map(|(_, error)| error.clone())
    }
}

/// Returns the time since the first claim. A job's record is created when it is enqueued, so its delay is left out.
/// So is the time before a Celery task's `eta`.
pub(in crate::flow) fn age(clock: &dyn Clock, lease: &Lease) -> Duration {
    age_of_claim(clock, lease.timeline(), lease.held.queued.as_deref(), lease.claim(), lease.eta)
}

/// Like [`age`], for a claim that has no lease yet.
pub(in crate::flow) fn age_of_claim(
    clock: &dyn Clock,
    timeline: Option<&Timeline>,
    entry: Option<&QueuedEntry>,
    claim: &Claim,
    eta: Option<Timestamp>,
) -> Duration {
    let age = timeline
        .map_or_else(|| clock.wall().since(claim.first_at), |timeline| timeline.age_of(claim.first_at));
    let age = eta.map_or(age, |eta| age.min(clock.wall().since(eta)));
    entry.map_or(age, |entry| age.min(entry.counted_age()))
}

/// The delay follows from the message's age, because a record has no counter for these tries.
/// `is_local` says that the cause is in this worker, so that another may succeed.
pub(in crate::flow) fn unavailable(
    flow: &Flow,
    lease: &Lease,
    error: Option<ErrorChain>,
    is_local: bool,
) -> AttemptError {
    let claim = lease.claim();
    let entry = lease.held.queued.as_deref();
    let age = age(&*flow.clock, lease);
    // Only the history of a stored message counts these tries, and not if this worker declines the message.
    let is_declined = is_local && declinable(lease).is_some();
    let are_tries_counted = entry.is_some() && plan::is_durable(flow, entry) && !is_declined;
    let has_ended = match are_tries_counted {
        true => plan::is_last_try(flow, entry, claim, lease.eta),
        false => age >= flow.policy.max_age(),
    };
    let has_limit = is_local || !plan::limits(flow, entry).outlasts_outages;
    let is_overdue = has_ended && has_limit;
    // After a crash and downtime, a message can be overdue before its tries. It gets them in the store.
    if is_overdue && !lease.precedes_handover {
        return too_old(flow, claim, UNAVAILABLE_TOO_LONG, error);
    }
    // If an overdue message can't be stored, its last try must follow in this worker, and not after a redelivery.
    let ceiling = if is_overdue { MIN_DELAY } else { age.min(MAX_DELAY) };
    // A total outage aligns the wait with others, which can double it.
    let ceiling = if flow.batches.outage.is_on() { ceiling / 2 } else { ceiling };
    let delay = jittered(&*flow.clock, ceiling, 0.5..1.0).max(MIN_DELAY);
    let error = error.as_ref().map(ErrorChain::shortened);
    flow.reports
        .outage
        .record(flow.clock.monotonic() + delay + REPORT_MARGIN, error.as_deref().unwrap_or("not given"));
    if is_local {
        decline(flow, lease, delay);
    }
    AttemptError::Unavailable { delay, error }
}

/// Makes `delay` apply only to this worker, if the message is a job that other workers can take.
pub(in crate::flow) fn decline(flow: &Flow, lease: &Lease, delay: Duration) {
    if let Some(entry) = declinable(lease) {
        entry.ticket.decline(flow.clock.monotonic().saturating_add(delay));
    }
}

fn declinable(lease: &Lease) -> Option<&QueuedEntry> {
    lease.held.queued.as_deref().filter(|entry| entry.kind != EntryKind::Stored)
}

pub(in crate::flow) fn snooze(
    flow: &Flow,
    lease: &Lease,
    delay: Duration,
    error: Option<ErrorChain>,
) -> AttemptError {
    let claim = lease.claim();
    let left = flow.policy.max_age().saturating_sub(age(&*flow.clock, lease));
    if left.is_zero() {
        return too_old(flow, claim, SNOOZED_TOO_LONG, error);
    }
    let delay = if flow.batches.window.is_in_use() && flow.batches.searches.were_all_refused([&claim.key]) {
        // With equal delays, each search would begin with the same messages, and a limit would refuse the same ones.
        delay.saturating_add(jittered(&*flow.clock, delay.min(MIN_DELAY), 0.0..1.0))
    } else {
        delay
    };
    // If the record expired during the delay, the message's age would start again.
    let delay = delay.min(left).min(claim.rules.retention / 2).max(MIN_SNOOZE);
    AttemptError::Postponed(delay)
}

fn too_old(flow: &Flow, claim: &Claim, detail: &str, error: Option<ErrorChain>) -> AttemptError {
    if flow.retry_rejected {
        return retry_error(flow, claim, None, error);
    }
    let failing = Failing::ForGood(FailReason::Parked(detail.to_owned()));
    AttemptError::Failed { failing, requested_delay: None, error }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_is_logged_once_per_interval() {
        let outage = Outage::default();
        let warned: Vec<_> = (0..25).filter(|second| outage.may_warn(Duration::from_secs(*second))).collect();
        assert_eq!(warned, [0, 10, 20]);
    }
}
