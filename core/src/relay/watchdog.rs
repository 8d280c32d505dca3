//! Stall detection for a relay. It raises a health issue if due messages are not delivered, if every delivery fails, or
//! if messages are retried repeatedly without counting attempts.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::activity::STALL_AFTER;
use crate::health::{HealthCell, IssueText, QueueIssueKind};
use crate::names;
use crate::store::queue::{EntryId, History, QueueName};

/// The number of deliveries that did not count as attempts after which a message is reported in a health issue.
const MAX_UNCOUNTED_DELIVERIES: u32 = 3;
/// The number of failed attempts in a row at which the destination is reported in a health issue.
const MAX_FAILURES: u32 = 3;
const MAX_TRACKED_MESSAGES: usize = 1024;

/// Detects stalls for one destination. Dropping it clears its health issues.
pub(super) struct Watchdog<'a> {
    queue: &'a QueueName,
    health: &'a HealthCell,
    last_progress: Duration,
    /// The messages that are postponed repeatedly. Each has its last error, and the time at which it is no longer
    /// reported because another relay has presumably taken it over.
    postponed_messages: BTreeMap<EntryId, (String, Duration)>,
    failures: Option<Failures>,
    /// When the destination was last seen not to be paused.
    last_available: Duration,
}

/// The failed attempts since the destination last confirmed a message.
#[derive(Default)]
struct Failures {
    count: u32,
    last_error: String,
    /// When all their retries are overdue, because another relay has presumably taken over.
    reported_until: Duration,
}

impl<'a> Watchdog<'a> {
    pub(super) const fn new(queue: &'a QueueName, health: &'a HealthCell, now: Duration) -> Self {
        Self {
            queue,
            health,
            last_progress: now,
            postponed_messages: BTreeMap::new(),
            failures: None,
            last_available: now,
        }
    }

    /// Records that the relay has read the queue, is delivering, is waiting as scheduled, or has nothing to do.
    pub(super) const fn record_progress(&mut self, now: Duration) {
        self.last_progress = now;
    }

    /// Records a failed attempt that will be retried at `retry_at`.
    pub(super) fn record_failure(&mut self, history: &History, retry_at: Duration) {
        let failures = self.failures.get_or_insert_default();
        failures.count = failures.count.saturating_add(1);
        failures.last_error = history.last_error.clone().unwrap_or_default();
        failures.reported_until = failures.reported_until.max(retry_at + STALL_AFTER);
    }

    /// Records that the destination has confirmed a message, or that no message is left.
    pub(super) fn clear_failures(&mut self) {
        self.failures = None;
    }

    /// Records that the message will be retried at `retry_at`. `failed_probes` are those of its address.
    pub(super) fn record_deferral(
        &mut self,
        id: EntryId,
        history: &History,
        failed_probes: u32,
        retry_at: Duration,
    ) {
        if history.postponed.max(failed_probes) >= MAX_UNCOUNTED_DELIVERIES
            && (self.postponed_messages.len() < MAX_TRACKED_MESSAGES
                || self.postponed_messages.contains_key(&id))
        {
            self.postponed_messages
                .insert(id, (history.last_error.clone().unwrap_or_default(), retry_at + STALL_AFTER));
        }
    }

    /// Records that the message was confirmed or dead-lettered.
    pub(super) fn record_finished(&mut self, id: EntryId) {
        self.postponed_messages.remove(&id);
    }

    /// Updates the health issues, and should be called about once a second. `has_lease` is whether a shard's lease is
    /// long enough for a delivery.
    pub(super) fn check(&mut self, now: Duration, has_lease: bool) {
        let queue = self.queue.as_str();
        let idle = now.saturating_sub(self.last_progress);
        let stall = (idle >= STALL_AFTER).then(|| {
            let cause = match has_lease {
                true => "the relay can't read them from the store",
                false => "the store responds so slowly that the relay's leases are too short for a delivery; raise `time_limit`",
            };
            format!("no progress for {} s, although messages for {queue:?} are due: {cause}", idle.as_secs())
        });
        self.postponed_messages.retain(|_, (_, until)| now < *until);
        let retries = self.postponed_messages.first_key_value().map(|(id, (error, _))| {
            let count = self.postponed_messages.len();
            let reason =
                format!("{queue:?} keeps postponing messages ({count}), and they block their ordering keys");
            IssueText::from(reason).then_detail(format_args!(", such as {id}: {error}"))
        });
        self.failures.take_if(|failures| now >= failures.reported_until);
        let failing =
            self.failures.as_ref().filter(|failures| failures.count >= MAX_FAILURES).map(|failures| {
                let reason = format!("the last {} deliveries to {queue:?} have all failed", failures.count);
                IssueText::from(reason).then_detail(format_args!(": {}", failures.last_error))
            });
        self.report(stall, retries, failing);
    }

    /// Returns how long the relay has not worked on the queue as a whole. `is_paused` is whether the destination is down.
    pub(super) fn stalled_for(&mut self, now: Duration, is_paused: bool) -> Duration {
        if !is_paused {
            self.last_available = now;
        }
        now.saturating_sub(self.last_progress.min(self.last_available))
    }

    pub(super) fn export_stall(&self, seconds: f64) {
        metrics::gauge!(names::RELAY_STALLED, "destination" => self.queue.label()).set(seconds);
    }

    fn report(&self, stall: Option<String>, retries: Option<IssueText>, failing: Option<IssueText>) {
        self.health.queue_issue(QueueIssueKind::Failing, self.queue).set_degraded(failing);
        self.health.queue_issue(QueueIssueKind::NoProgress, self.queue).set_degraded(stall);
        self.health.queue_issue(QueueIssueKind::Retries, self.queue).set_degraded(retries);
    }
}

impl Drop for Watchdog<'_> {
    fn drop(&mut self) {
        self.report(None, None, None);
        // The process may keep exporting the gauge, which must not silence an alert.
        self.export_stall(f64::INFINITY);
    }
}
