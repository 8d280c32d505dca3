//! What an answer says about asking again.

use http::StatusCode;
use reqwest::Response;

/// Whether it is a stored response, which would come again.
pub(super) fn is_replayed(response: &Response) -> bool {
    response
        .headers()
        .get(crate::replay::REPLAYED)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"))
}

/// Whether the same request can get another answer later.
pub(super) const fn is_transient(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::CONFLICT
            | StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT
    )
}

/// Whether it would fail the same way next time.
pub(super) fn is_permanent(error: &reqwest::Error) -> bool {
    error.is_builder() || error.is_redirect()
}
