//! How a message's expiry time is computed, and the header that carries it while the message is stored or republished.
//!
//! A header needs no change to any stored format. A [`Delivery`] never shows it, because an expiry time differs between
//! redeliveries, which would change an ID or a fingerprint that the user computes from all headers.

use std::time::Duration;

use super::delivery::{Delivery, Header};
use crate::clock::Timestamp;

/// Its value is in microseconds since the Unix epoch. This is a stored format.
const HEADER: &str = "einmal-expires-at";
/// A TTL of zero means "deliver it now or never", so the message must not expire on arrival.
const ZERO_TTL: Duration = Duration::from_secs(1);

/// Lets `delivery` expire `ttl` after `start`, unless it already has an earlier expiry time.
#[must_use]
pub fn with_ttl(delivery: Delivery, start: Timestamp, ttl: Option<Duration>) -> Delivery {
    let Some(ttl) = ttl else { return delivery };
    let at = start.after(if ttl.is_zero() { ZERO_TTL } else { ttl });
    let at = at.min(delivery.expires_at().unwrap_or(at));
    delivery.with_expires_at(Some(at))
}

/// Returns the header to add when `delivery` is stored or republished. [`Delivery::with_headers`] reads it back.
#[must_use]
pub fn expiry_header(delivery: &Delivery) -> Option<(&'static str, String)> {
    delivery.expires_at().map(header_for)
}

/// Returns the header of a message that expires `at` that time. If a message has several, the last one counts.
pub(crate) fn header_for(at: Timestamp) -> (&'static str, String) {
    (HEADER, at.as_micros().to_string())
}

/// Removes the header, and returns its time. A malformed header stays.
pub(super) fn take_header(headers: &mut Vec<Header>) -> Option<Timestamp> {
    let index = headers.iter().rposition(|(name, _)| &**name == HEADER)?;
    let micros = str::from_utf8(headers.get(index)?.1.as_ref()?).ok()?.parse().ok()?;
    headers.retain(|(name, _)| &**name != HEADER);
    Some(Timestamp::from_micros(micros))
}
