//! A circuit breaker for a destination that is unavailable. It allows one trial delivery (a probe) at a time, with
//! exponential backoff, until the destination responds.

use std::time::Duration;

use super::Undelivered;
use crate::clock::{Clock, format_utc, jittered};
use crate::health::{HealthCell, HealthIssue, IssueText, QueueIssueKind};
use crate::policy::Backoff;
use crate::store::queue::QueueName;

const PROBE_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(10));
/// The upper limit for a `retry_after` that the destination requests.
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(24 * 3600);
/// The shortest time between two log lines about a changed error, because an error's text can differ for each probe.
const CHANGE_LOG_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Pause<'a> {
    queue: &'a QueueName,
    health: &'a HealthCell,
    clock: &'a dyn Clock,
    /// While paused: the time of the next probe, and the number of failed probes.
    paused: Option<(Duration, u32)>,
    /// The error that the log has named last.
    logged_error: String,
    /// The time from which a changed error may be logged.
    quiet_until: Duration,
}

impl<'a> Pause<'a> {
    pub(super) const fn new(queue: &'a QueueName, health: &'a HealthCell, clock: &'a dyn Clock) -> Self {
        Self { queue, health, clock, paused: None, logged_error: String::new(), quiet_until: Duration::ZERO }
    }

    /// Returns the time of the next probe, or `None` if the destination is not paused.
    pub(super) fn until(&self) -> Option<Duration> {
        self.paused.map(|(until, _)| until)
    }

    /// Records that a delivery that began at `started_at` found the destination unavailable.
    pub(super) fn record_unavailable(&mut self, error: &Undelivered, started_at: Duration, now: Duration) {
        let destination = self.queue.as_str();
        let (probe_at, probes) = match self.paused {
            // The delivery was already in flight when the pause began, so it does not count as a probe.
            Some((until, probes)) if started_at < until => (until, probes),
            before => {
                let probes = before.map_or(0, |(_, probes)| probes.saturating_add(1));
                (now + jittered(self.clock, PROBE_BACKOFF.ceiling(probes + 1), 0.5..1.0), probes)
            }
        };
        let until = probe_at.max(now + error.retry_after.unwrap_or_default().min(MAX_PAUSE));
        let was_until = self.paused.replace((until, probes)).map(|(until, _)| until);
        if was_until == Some(until) {
            return;
        }
        // Ordinary probes follow each other so closely that their times are of no interest.
        let paused_for = until.saturating_sub(now);
        let end = (paused_for > PROBE_BACKOFF.max).then(|| format_utc(self.clock.wall().after(paused_for)));
        let was_long = was_until.is_some_and(|until| until > now + PROBE_BACKOFF.max);
        if was_until.is_none() || end.is_some() && !was_long {
            tracing::warn!(destination, why = %error, until = end, "the destination is down; deliveries are paused and no attempts are counted");
            self.logged_error.clone_from(&error.message);
        } else if error.message != self.logged_error && now >= self.quiet_until {
            tracing::warn!(destination, why = %error, "the destination is still unavailable, with another error");
            self.logged_error.clone_from(&error.message);
            self.quiet_until = now + CHANGE_LOG_INTERVAL;
        }
        let end =
            end.map(|end| format!("; as it has asked, nothing is sent before {end}")).unwrap_or_default();
        let reason = IssueText::from(format!("the destination {destination:?} is down"));
        self.issue().degrade_quietly(reason.then_detail(format_args!(": {error}")).then(end));
    }

    /// Records that the destination responded to a delivery that began at `started_at`.
    pub(super) fn record_response(&mut self, started_at: Duration) {
        if self.paused.take_if(|(until, _)| started_at >= *until).is_some() {
            tracing::info!(destination = self.queue.as_str(), "the destination is available again");
            self.issue().clear();
        }
    }

    /// Ends the pause if its probe is long overdue. Call this when no message is left to probe the destination with.
    pub(super) fn end_if_overdue(&mut self, now: Duration) {
        if self.paused.take_if(|(until, _)| now >= *until + PROBE_BACKOFF.max).is_some() {
            self.issue().clear();
        }
    }

    fn issue(&self) -> HealthIssue<'_> {
        self.health.queue_issue(QueueIssueKind::Destination, self.queue)
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.issue().clear();
    }
}
