//! Detects a worker that has work but makes no progress, and reports the best known reason in its health. Also
//! reports stalled deliveries, a full connection pool, failing writes and missing relays.

use std::time::Duration;

use super::control_report;
use super::full_pool::{self, FullPool};
use crate::activity::{STALL_AFTER, Wait};
use crate::flow::IsolationPermit;
use crate::health::{IssueKind, IssueText};
use crate::worker::state::Shared;

/// Runs the checks. Dropping it clears the health issues that it has reported.
pub(in crate::worker) struct Watchdog<'a> {
    shared: &'a Shared,
    /// The flow's progress mark and the number of finished deliveries at the last check. `None` if the worker was
    /// idle, or something was progressing.
    progress_marks: Option<(u64, u64)>,
    last_progress: Duration,
    /// When deliveries were last held back on purpose, which is not a stall.
    last_held_back: Duration,
    /// When a delivery last waited for its admission, usually because of the rate limit, or for a connection.
    last_throttled: Duration,
    full_pool: FullPool,
}

impl<'a> Watchdog<'a> {
    pub(in crate::worker) fn new(shared: &'a Shared) -> Self {
        let now = shared.flow.clock.monotonic();
        Self {
            shared,
            progress_marks: None,
            last_progress: now,
            last_held_back: Duration::ZERO,
            last_throttled: Duration::ZERO,
            full_pool: FullPool::default(),
        }
    }

    /// Call this about once a second.
    pub(in crate::worker) fn check(&mut self) {
        let Shared { flow, health, budget, stalled_after, .. } = self.shared;
        let now = flow.clock.monotonic();
        if control_report::update(self.shared) || health.issue(IssueKind::RetryQueue).is_reported() {
            self.last_held_back = now;
        } else if flow.control.as_ref().is_some_and(|control| control.has_waiters())
            || self.lacks_connections(now)
        {
            self.last_throttled = now;
        }
        let age = |since: Duration| now.saturating_sub(since.max(self.last_held_back));
        // One lane can be blocked for hours while all others make progress.
        match budget.oldest().map(|(since, position)| (age(since), position)) {
            Some((in_flight, position))
                if in_flight > *stalled_after && age(self.last_throttled) <= *stalled_after =>
            {
                let seconds = in_flight.as_secs();
                health.issue(IssueKind::Stalled).degrade(format!(
                    "{position} has been in flight for {seconds} s, while the rate limit or a full connection pool delays messages"
                ));
            }
            Some((age, position)) if age > *stalled_after => {
                health
                    .issue(IssueKind::Stalled)
                    .fail_readiness(format!("{position} has been in flight for {} s", age.as_secs()));
            }
            _ => health.issue(IssueKind::Stalled).clear(),
        }
        self.shared.blocked_partitions.iter().for_each(|blocked| blocked.update_health(self.shared));
        let no_progress_reason = self.no_progress_reason(now);
        health.issue(IssueKind::NoProgress).set_degraded(self.long_wait_reason(now).or(no_progress_reason));
        self.full_pool.update_health(self.shared, now);
        match self.failing_writes_reason() {
            Some(reason) if self.is_blocked_by_outage() => {
                health.issue(IssueKind::StoreWrites).fail_readiness(reason)
            }
            reason => health.issue(IssueKind::StoreWrites).set_degraded(reason),
        }
        match flow.outbox.as_ref().and_then(|outbox| outbox.missing_relay()) {
            Some(reason) => health.issue(IssueKind::NoRelay).degrade_quietly(reason),
            None => health.issue(IssueKind::NoRelay).clear(),
        }
    }

    /// Short waits don't count, because they are normal under load and would hide a real stall.
    fn lacks_connections(&self, now: Duration) -> bool {
        let oldest = self.shared.flow.client.activity.oldest_wait();
        matches!(oldest, Some((since, Wait::Connection)) if now >= since + Duration::from_secs(1))
    }

    /// Describes the oldest blocked operation if it has stalled. It is reported even if other messages make progress.
    fn long_wait_reason(&self, now: Duration) -> Option<IssueText> {
        let (since, wait) = self.shared.flow.client.activity.oldest_wait()?;
        let waited = now.saturating_sub(since);
        (waited >= STALL_AFTER).then(|| {
            let reason = IssueText::from(format!("no progress for {} s: ", waited.as_secs()));
            if wait == Wait::Connection {
                reason.then(full_pool::describe_wait(&self.shared.flow, now))
            } else {
                reason.then(wait.describe())
            }
        })
    }

    fn no_progress_reason(&mut self, now: Duration) -> Option<IssueText> {
        let Shared { flow, counters, budget, health, .. } = self.shared;
        let summary = counters.own_summary(Default::default());
        let finished = summary.received - summary.in_flight - summary.unsettled;
        let progress_marks =
            flow.client.activity.idle_mark().filter(|_| summary.in_flight > 0).map(|mark| (mark, finished));
        if std::mem::replace(&mut self.progress_marks, progress_marks) != progress_marks
            || progress_marks.is_none()
        {
            self.last_progress = now;
        }
        let idle = now.saturating_sub(self.last_progress);
        // An issue that fails readiness already names the cause.
        if idle < STALL_AFTER || !health.readiness_issues().is_empty() {
            return None;
        }
        let setback = flow.client.activity.setback_since(now.saturating_sub(STALL_AFTER));
        let cause = match (IsolationPermit::try_shared(), setback) {
            (None, _) => {
                "a message that was interrupted twice is running, or waiting to run, in isolation in this process".into()
            }
            (_, Some(setback)) => setback,
            _ => "the cause is unknown; check whether code in this process blocks the runtime's threads".into(),
        };
        let (_, position) = budget.oldest()?;
        let seconds = idle.as_secs();
        let count = summary.in_flight;
        let reason = format!("no progress for {seconds} s with {count} in flight, starting at {position}: ");
        Some(IssueText::from(reason).then(cause))
    }

    /// Returns whether deliveries are waiting for background outcomes while the store is unavailable. Such
    /// redeliveries don't call the store, so they don't report the outage themselves.
    fn is_blocked_by_outage(&self) -> bool {
        let Shared { flow, budget, .. } = self.shared;
        let store = &flow.client.store;
        flow.mode.get().is_enforced()
            && store.writes().backlog_len() > 0
            && store.is_unavailable()
            && budget.usage().0 > 0
    }

    fn failing_writes_reason(&self) -> Option<IssueText> {
        let Shared { flow, health, .. } = self.shared;
        let error = flow.client.store.writes().error()?;
        match flow.client.store.writes().backlog_len() {
            // An issue that fails readiness already names the cause.
            0 if health.readiness_issues().iter().any(|name| name != IssueKind::StoreWrites.name()) => None,
            0 => Some(IssueText::from("a write to the store fails and is being retried: ").then(&error)),
            outcomes => Some(IssueText::from(format!(
                "the outcomes of finished handlers are not stored yet ({outcomes}), and those handlers run again if this \
                 process stops: "
            )).then(&error)),
        }
    }
}

impl Drop for Watchdog<'_> {
    fn drop(&mut self) {
        control_report::clear(self.shared);
        [
            IssueKind::Stalled,
            IssueKind::NoProgress,
            IssueKind::StoreWrites,
            IssueKind::NoRelay,
            IssueKind::ConnectionPool,
            IssueKind::BlockedPartitions,
        ]
        .into_iter()
        .for_each(|kind| self.shared.health.issue(kind).clear());
    }
}
