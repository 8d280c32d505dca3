//! Applies [`OnExpired`]. A broker can't discard a message that Einmal has taken from it, so the flow checks instead.
//!
//! An attempt checks before it waits for anything, so that expired messages use up no rate limit, and again after its
//! last wait.
//!
//! Invariant: A handler never starts unnoticed after its message has expired.
//! Tested by `message_that_expires_while_it_waits_for_its_transaction_does_not_start`.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::recover;
use crate::claim::Failing;
use crate::clock::Timestamp;
use crate::dead_letter::DeadLetter;
use crate::flow::outcome::retries::plan::NextTry;
use crate::flow::{AttemptError, Flow, Lease};
use crate::handler::{Context, HeldClaim, Hold};
use crate::health::{HealthCell, IssueKind};
use crate::message::delivery::Delivery;
use crate::names;
use crate::outcome::{EXPIRED, FailReason};
use crate::policy::OnExpired;
use crate::store::queued_entry::EntryKind;

const ADVICE: &str = "set the policy's `on_expired` to dead-letter such messages in `Enforce` mode";
/// How long the last run stays in the worker's health.
const NOTICE_PERIOD: Duration = Duration::from_secs(900);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Clocks drift, and a delay that ended just before the expiry would run the handler ahead of its backoff.
const DELAY_MARGIN: Duration = Duration::from_millis(100);

/// Reports the runs of expired messages.
#[derive(Debug, Default)]
pub(crate) struct ExpiredRuns(Mutex<Reported>);

#[derive(Debug, Default)]
struct Reported {
    until: Duration,
    next_warning_at: Duration,
}

impl ExpiredRuns {
    fn lock(&self) -> MutexGuard<'_, Reported> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, flow: &Flow, context: &Context, overdue: Duration) {
        metrics::counter!(names::EXPIRED_RUNS, "scope" => flow.client.scope_label.clone()).increment(1);
        let now = flow.clock.monotonic();
        let mut reported = self.lock();
        reported.until = now + NOTICE_PERIOD;
        if now >= reported.next_warning_at {
            reported.next_warning_at = now + WARNING_INTERVAL;
            let key = context.key();
            let position = context.delivery().position();
            tracing::warn!(%key, %position, ?overdue, "an expired message runs: {ADVICE} (logged at most once a minute)");
        }
    }

    pub(crate) fn update_health(&self, flow: &Flow, health: &HealthCell) {
        let issue = health.issue(IssueKind::ExpiredMessages);
        let scope = &flow.identifier.scope;
        if flow.clock.monotonic() < self.lock().until {
            issue.degrade_quietly(format!(
                "a message of the scope \"{scope}\" ran after it had expired: {ADVICE}"
            ));
        } else {
            issue.clear();
        }
    }
}

/// Returns the expiry time, unless an operator has overruled it by redriving a message that is marked as expired.
fn deadline(held: &HeldClaim, delivery: &Delivery) -> Option<Timestamp> {
    let at = delivery.expires_at()?;
    let mut causes = delivery.header(DeadLetter::FAILED_BEFORE).flatten();
    let is_overruled = held.queued.as_ref().is_some_and(|entry| entry.kind == EntryKind::Redriven)
        && causes.any(|cause| String::from_utf8_lossy(cause).contains(EXPIRED));
    (!is_overruled).then_some(at)
}

/// Returns the time until the message is dead-lettered, or `None` if it never is or must be recovered first.
pub(in crate::flow) fn time_left(flow: &Flow, lease: &Lease, delivery: &Delivery) -> Option<Duration> {
    let at = deadline(&lease.held, delivery)?;
    let needs_recovery = flow.recovers() && recover::was_interrupted(lease);
    (flow.policy.on_expired() == OnExpired::DeadLetter && lease.is_enforced() && !needs_recovery)
        .then(|| at.since(flow.clock.wall()))
}

pub(in crate::flow) fn must_dead_letter(flow: &Flow, lease: &Lease, delivery: &Delivery) -> bool {
    time_left(flow, lease, delivery) == Some(Duration::ZERO)
}

pub(in crate::flow) fn failure() -> AttemptError {
    recover::permanent_failure(FailReason::Parked(EXPIRED.to_owned()))
}

/// Refuses or reports the start of a run that includes an expired message.
pub(in crate::flow) fn check_start(flow: &Flow, contexts: &[Context]) -> Result<(), Hold> {
    for context in contexts {
        let Some(at) = deadline(context.held(), context.delivery()) else { continue };
        let now = flow.clock.wall();
        if now < at {
            continue;
        }
        if flow.policy.on_expired() == OnExpired::DeadLetter && context.is_enforced() {
            return Err(Hold::Expired);
        }
        if context.mark_expired() {
            flow.reports.expired_runs.record(flow, context, now.since(at));
        }
    }
    Ok(())
}

/// Ends a delay when the message expires. Otherwise the later messages of its key would expire behind it.
pub(in crate::flow) fn limit_delay(
    left: Duration,
    attempt_error: &mut AttemptError,
    next_try: Option<&mut NextTry>,
) {
    let left = left.saturating_add(DELAY_MARGIN);
    if let AttemptError::Postponed(delay)
    | AttemptError::Unavailable { delay, .. }
    | AttemptError::Failed { failing: Failing::Retry { delay }, .. } = attempt_error
    {
        *delay = left.min(*delay);
    }
    if let Some(next_try) = next_try {
        next_try.delay = left.min(next_try.delay);
    }
}
