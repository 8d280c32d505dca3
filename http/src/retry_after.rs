//! Reads the `Retry-After` header of a response, for the client middleware and the destinations.

use std::time::Duration;

use einmal::__private::parse_retry_after;
use einmal::Clock;
use http::header::RETRY_AFTER;
use http::{HeaderMap, StatusCode};

/// Returns the requested wait.
pub(crate) fn read(headers: &HeaderMap, clock: &dyn Clock) -> Option<Duration> {
    parse_retry_after(headers.get(RETRY_AFTER)?.to_str().ok()?, clock)
}

/// Returns whether `status` is temporary only if it has the header. GitHub throttles with such a 403, and RFC 9110
/// defines such a 413.
pub(crate) const fn may_throttle(status: StatusCode) -> bool {
    matches!(status, StatusCode::FORBIDDEN | StatusCode::PAYLOAD_TOO_LARGE)
}
