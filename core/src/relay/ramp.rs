//! The adaptive concurrency limit of one address, modelled on TCP's congestion control.
//!
//! The limit starts at one and doubles with each round trip. An error halves it, and from there it grows by one per
//! round trip. An address that is unavailable even for a single delivery is probed with a backoff.

use std::time::Duration;

use super::pause::MAX_PAUSE;
use super::{ErrorClass, Undelivered};
use crate::policy::Backoff;

/// An ordering key or address whose delivery takes longer than this is slow.
pub(super) const SLOW_AFTER: Duration = Duration::from_secs(1);
const PROBE_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(2));

pub(super) struct Ramp {
    pub(super) limit: usize,
    /// The limit from which growth is linear.
    threshold: usize,
    /// The number of confirmations since the limit last grew.
    confirmed: usize,
    halved_at: Duration,
    best_latency: Duration,
    /// Whether the latest delivery was slow or a failed probe.
    pub(super) is_slow: bool,
    pub(super) failed_probes: u32,
    pub(super) paused_until: Duration,
}

impl Default for Ramp {
    fn default() -> Self {
        Self {
            limit: 1,
            threshold: usize::MAX,
            confirmed: 0,
            halved_at: Duration::ZERO,
            best_latency: Duration::MAX,
            is_slow: false,
            failed_probes: 0,
            paused_until: Duration::ZERO,
        }
    }
}

impl Ramp {
    /// Records a confirmed delivery. The limit does not grow beyond `max`.
    pub(super) fn record_confirmed(&mut self, latency: Duration, max: usize) {
        (self.is_slow, self.failed_probes) = (latency > SLOW_AFTER, 0);
        self.best_latency = if self.limit == 1 { latency } else { self.best_latency.min(latency) };
        self.confirmed += 1;
        if self.is_slow && latency / 2 > self.best_latency {
            // The receiver is queueing the requests, and more of them would only time out.
            self.limit = (self.limit - 1).max(1);
        } else if self.limit < max && (self.limit < self.threshold || self.confirmed >= self.limit) {
            (self.limit, self.confirmed) = (self.limit + 1, 0);
        }
    }

    pub(super) fn record_error(&mut self, error: &Undelivered, started_at: Duration, now: Duration) {
        let mut pause = error.retry_after.unwrap_or_default().min(MAX_PAUSE);
        if matches!(error.error_class, ErrorClass::Failed | ErrorClass::Rejected) {
            // The receiver has responded, and the fault may be the message's.
            self.failed_probes = 0;
        } else if self.limit == 1 {
            (self.failed_probes, self.threshold) = (self.failed_probes.saturating_add(1), usize::MAX);
            pause = pause.max(PROBE_BACKOFF.ceiling(self.failed_probes));
        } else if started_at >= self.halved_at {
            // Deliveries that were in flight together halve the limit only once.
            self.limit /= 2;
            (self.threshold, self.confirmed, self.halved_at) = (self.limit, 0, now);
        }
        self.is_slow = self.failed_probes > 0 || now.saturating_sub(started_at) > SLOW_AFTER;
        self.paused_until = self.paused_until.max(now + pause);
    }
}
