//! Parses the value of a `Retry-After` header, for `einmal-http` and `einmal-app`.

use std::time::{Duration, UNIX_EPOCH};

use super::Clock;

/// Returns the requested wait. The value can be a number of seconds or a date.
#[must_use]
pub fn parse_retry_after(value: &str, clock: &dyn Clock) -> Option<Duration> {
    let value = value.trim();
    if let Ok(seconds) = value.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = httpdate::parse_http_date(value).ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(date.saturating_sub(Duration::from_micros(clock.wall().as_micros())))
}
