//! Decides whether a response or an error is worth a retry.

use http::StatusCode;
use http::header::RETRY_AFTER;
use reqwest::Response;

/// Returns whether this is a stored response, which a retry would only return again.
pub(super) fn is_replayed(response: &Response) -> bool {
    response
        .headers()
        .get(crate::replay::REPLAYED)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"))
}

/// Returns whether a retry of the same request may get a different status.
pub(super) fn is_transient(response: &Response) -> bool {
    let status = response.status();
    if crate::retry_after::may_throttle(status) {
        return response.headers().contains_key(RETRY_AFTER);
    }
    matches!(
        status,
        StatusCode::CONFLICT
            | StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT
    )
}

/// Returns whether a retry would fail in the same way.
pub(super) fn is_permanent(error: &reqwest::Error) -> bool {
    error.is_builder() || error.is_redirect()
}
