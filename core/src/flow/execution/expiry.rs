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
use crate::claim::{Failing, Fence};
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
use crate::store::dates::Date;
use crate::store::queued_entry::{EntryKind, QueuedEntry};

const ADVICE: &str =
    "to dead-letter such messages, use `Enforce` mode, and leave the policy's `on_expired` unset";
const WRONG_DATE: &str = "messages with an expiry time wait, because the system's date is earlier than the store's last \
    write: set the date";
/// How often a message checks whether the date has been set.
const DATE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long the last run stays in the worker's health.
const NOTICE_PERIOD: Duration = Duration::from_secs(900);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Clocks drift, and a delay that ended just before the expiry would run the handler ahead of its backoff.
const DELAY_MARGIN: Duration = Duration::from_millis(100);

/// Reports the runs of expired messages, and the messages that wait for the date.
#[derive(Debug, Default)]
pub(crate) struct ExpiredRuns(Mutex<Reported>);

#[derive(Debug, Default)]
struct Reported {
    until: Duration,
    next_warning_at: Duration,
    waits_for_date_until: Duration,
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

    fn record_wait_for_date(&self, flow: &Flow) {
        let now = flow.clock.monotonic();
        let until = now + 3 * DATE_POLL_INTERVAL;
        if std::mem::replace(&mut self.lock().waits_for_date_until, until) <= now {
            tracing::warn!(scope = %flow.identifier.scope, "{WRONG_DATE}");
        }
    }

    pub(crate) fn update_health(&self, flow: &Flow, health: &HealthCell) {
        let issue = health.issue(IssueKind::ExpiredMessages);
        let scope = &flow.identifier.scope;
        let now = flow.clock.monotonic();
        let Reported { until, waits_for_date_until, .. } = *self.lock();
        if now < waits_for_date_until {
            issue.degrade_quietly(format!("in the scope \"{scope}\", {WRONG_DATE}"));
        } else if now < until {
            issue.degrade_quietly(format!(
                "a message of the scope \"{scope}\" ran after it had expired: {ADVICE}"
            ));
        } else {
            issue.clear();
        }
    }
}

/// A message's expiry time, and the date with which it is compared.
struct Expiry {
    at: Timestamp,
    now: Timestamp,
    /// Whether the true date can be later than `now`.
    is_date_unknown: bool,
}

impl Expiry {
    /// Returns `None` if the message has no expiry time, or an operator has redriven it although it had expired.
    fn new(flow: &Flow, held: &HeldClaim, delivery: &Delivery) -> Option<Self> {
        let at = delivery.expires_at()?;
        let is_redriven = held.queued.as_ref().is_some_and(|entry| entry.kind == EntryKind::Redriven);
        let mut causes = delivery.header(DeadLetter::FAILED_BEFORE).flatten();
        if is_redriven && causes.any(|cause| String::from_utf8_lossy(cause).contains(EXPIRED)) {
            return None;
        }
        // The record of a redriven message is newer than its expiry time.
        let arrived_at = if is_redriven { Timestamp::MIN } else { arrival(held) };
        let sent_at = delivery.sent_at().filter(|sent_at| *sent_at <= at);
        let is_claimed = held.claim.fence != Fence::default();
        let timeline = flow.client.store.timeline().filter(|_| is_claimed);
        let date = timeline.and_then(|timeline| timeline.dates.for_message(arrived_at, sent_at));
        let now = match date {
            Some(Date::Elapsed(now) | Date::AtLeast(now)) => now,
            None => flow.clock.wall(),
        };
        Some(Self { at, now, is_date_unknown: matches!(date, Some(Date::AtLeast(_))) })
    }

    fn left(&self) -> Duration {
        self.at.since(self.now)
    }
}

/// Returns the store time at which a message was first stored. A job that was stored with a transaction has no record
/// until its first claim, so the age of its entry comes closer.
fn arrival(held: &HeldClaim) -> Timestamp {
    let first_at = held.claim.first_at;
    let sent_job = held.queued.as_deref().filter(|entry| entry.id.is_indexed());
    sent_job.and_then(QueuedEntry::due_at).map_or(first_at, |due_at| due_at.min(first_at))
}

/// Returns the expiry of a message that is dead-lettered when it expires.
fn enforced(flow: &Flow, lease: &Lease, delivery: &Delivery) -> Option<Expiry> {
    let is_enforced = flow.policy.on_expired() == OnExpired::DeadLetter && lease.is_enforced();
    is_enforced.then(|| Expiry::new(flow, &lease.held, delivery))?
}

/// Returns the time until the message is dead-lettered, or `None` if it never is or must be recovered first.
pub(in crate::flow) fn time_left(flow: &Flow, lease: &Lease, delivery: &Delivery) -> Option<Duration> {
    let expiry = enforced(flow, lease, delivery)?;
    let needs_recovery = flow.recovers() && recover::was_interrupted(lease);
    (!needs_recovery).then(|| expiry.left())
}

/// Returns how long a message must wait, because the system's date can't show whether it has expired.
pub(super) fn wait_for_date(flow: &Flow, lease: &Lease, delivery: &Delivery) -> Option<Duration> {
    enforced(flow, lease, delivery).filter(|expiry| expiry.is_date_unknown && !expiry.left().is_zero())?;
    flow.reports.expired_runs.record_wait_for_date(flow);
    Some(DATE_POLL_INTERVAL)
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
        let Some(Expiry { at, now, .. }) = Expiry::new(flow, context.held(), context.delivery()) else {
            continue;
        };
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
