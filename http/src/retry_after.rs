//! Reads the `Retry-After` header of a response, for the client middleware and the webhook destination.

use std::time::Duration;

use einmal::__private::parse_retry_after;
use einmal::Clock;
use http::HeaderMap;
use http::header::RETRY_AFTER;

/// Returns the requested wait.
pub(crate) fn read(headers: &HeaderMap, clock: &dyn Clock) -> Option<Duration> {
    parse_retry_after(headers.get(RETRY_AFTER)?.to_str().ok()?, clock)
}
