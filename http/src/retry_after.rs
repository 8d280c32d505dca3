//! Parses the `Retry-After` header of a response, for the client middleware and the webhook destination.

use std::time::{Duration, UNIX_EPOCH};

use einmal::Clock;
use http::HeaderMap;
use http::header::RETRY_AFTER;

/// Returns the requested wait. The header can hold a number of seconds or a date.
pub(crate) fn read(headers: &HeaderMap, clock: &dyn Clock) -> Option<Duration> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = value.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = httpdate::parse_http_date(value).ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(date.saturating_sub(Duration::from_micros(clock.wall().as_micros())))
}
