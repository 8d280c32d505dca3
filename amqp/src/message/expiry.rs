//! Derives a message's expiry time from its `expiration`. RabbitMQ does not say how much of that time is left.

use std::time::Duration;

use einmal::__private::with_ttl;
use einmal::{Clock, Delivery, Timestamp};

use crate::message::AmqpMessage;

/// A `timestamp` from this value on is in milliseconds, as some publishers write it.
const EARLIEST_IN_MILLIS: u64 = 1_000_000_000_000;

/// Counts the TTL of a message that has just arrived from its `timestamp`, or else from now.
pub(super) fn apply(delivery: Delivery, clock: &dyn Clock) -> Delivery {
    let Some(AmqpMessage { properties, .. }) = delivery.original() else { return delivery };
    let millis = properties.expiration().as_ref().and_then(|text| text.as_str().parse().ok());
    let Some(ttl) = millis.map(Duration::from_millis) else { return delivery };
    let now = clock.wall();
    // The broker delivers no expired message, so an older timestamp is an event's time, or comes from a wrong clock.
    let is_plausible = |at: &Timestamp| *at < now && at.after(ttl) > now;
    let sent_at = properties.timestamp().map(latest_time).filter(is_plausible);
    with_ttl(delivery, sent_at.unwrap_or(now), Some(ttl))
}

/// Rounds up, so that no message expires early.
fn latest_time(timestamp: u64) -> Timestamp {
    let unit = if timestamp >= EARLIEST_IN_MILLIS { 1000 } else { 1_000_000 };
    Timestamp::from_micros(timestamp.saturating_add(1).saturating_mul(unit))
}
