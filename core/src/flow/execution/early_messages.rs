//! Postpones a message that may not run yet: a Celery task before its `eta`, or a message whose expiry can't be checked.

use std::time::Duration;

use super::expiry;
use crate::flow::outcome::deferral::MIN_SNOOZE;
use crate::flow::{Flow, Lease};
use crate::message::delivery::Delivery;

/// A delay is elapsed time, so a longer one would miss a correction of the date.
const MAX_DELAY: Duration = Duration::from_secs(3600);

/// Returns how long the message waits before it is checked again.
pub(super) fn delay(flow: &Flow, lease: &Lease, delivery: &Delivery) -> Option<Duration> {
    if let Some(delay) = expiry::wait_for_date(flow, lease, delivery) {
        return Some(delay);
    }
    let until_eta = lease.eta?.since(flow.clock.wall());
    if until_eta.is_zero() {
        return None;
    }
    let until_expiry = expiry::time_left(flow, lease, delivery).unwrap_or(Duration::MAX);
    Some(until_eta.min(until_expiry).min(MAX_DELAY).max(MIN_SNOOZE))
}
