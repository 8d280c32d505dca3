//! [`AvailableTime`], which measures how long a queue has been without a holder.
//!
//! Nobody can renew a lease during a store outage, so afterwards every queue lacks its holder for a moment.
//!
//! Invariant: An outage of the store does not count as time without a worker or relay.
//! Tested by `store_outage_does_not_count_as_time_without_a_holder`.

use std::time::Duration;

use super::LocalState;
use crate::error::StoreErrorKind;

/// A clock that advances only between two consecutive reads that have found the store available.
#[derive(Debug)]
pub(crate) struct AvailableTime {
    /// The time between two regular reads. A longer gap counts no more, because the store may have hung.
    interval: Duration,
    elapsed: Duration,
    /// The monotonic time of the previous read, if the store was available then.
    previous: Option<Duration>,
}

impl AvailableTime {
    pub(crate) const fn new(interval: Duration) -> Self {
        Self { interval, elapsed: Duration::ZERO, previous: None }
    }

    /// Records a successful read at the monotonic time `now`.
    pub(crate) fn record_read(&mut self, local: Option<&LocalState>, now: Duration) {
        // A standby serves reads, but renews no lease.
        let purge_error = local.and_then(|local| local.0.maintenance.purge_error());
        if purge_error.is_some_and(|error| error.kind() == StoreErrorKind::Unavailable) {
            return self.record_failure();
        }
        if let Some(previous) = self.previous.replace(now) {
            self.elapsed += now.saturating_sub(previous).min(self.interval);
        }
    }

    pub(crate) const fn record_failure(&mut self) {
        self.previous = None;
    }

    pub(crate) const fn now(&self) -> Duration {
        self.elapsed
    }
}
