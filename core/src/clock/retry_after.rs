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
    // The standard has no fractions, but Shopify writes `2.0`. A float alone would also accept `inf` and `-1`.
    let is_decimal = value.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    if is_decimal && let Ok(seconds) = value.parse() {
        return Some(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::from_secs(u64::MAX)));
    }
    let date = httpdate::parse_http_date(value).ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(date.saturating_sub(Duration::from_micros(clock.wall().as_micros())))
}
