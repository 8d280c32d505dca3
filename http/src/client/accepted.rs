//! Reads a 202 response: extracts the operation's addresses, and keeps them out of the final response.

use bytes::Bytes;
use http::header::LOCATION;
use http::{HeaderName, StatusCode};
use http_body_util::{BodyExt, Limited};
use reqwest::{Body, Response, ResponseBuilderExt, Url};

const OPERATION_LOCATION: HeaderName = HeaderName::from_static("operation-location");

/// The maximum number of bytes read from a status document, which is normally small.
const MAX_BODY: usize = 1 << 20;

/// The status and result addresses of an operation. They are sensitive, so this type has no `Debug`.
pub(super) struct Addresses {
    pub(super) status: Url,
    pub(super) result: Url,
}

impl Addresses {
    /// Returns the addresses if `response` is a 202 that has both. They must have the same origin as `request`,
    /// because polls carry the request's credentials.
    pub(super) fn from_response(response: &Response, request: &Url) -> Option<Self> {
        if response.status() != StatusCode::ACCEPTED {
            return None;
        }
        let address = |name| {
            // Resolve against the URL that responded, which differs from the requested URL after a redirect.
            let mut url = response.url().join(response.headers().get(name)?.to_str().ok()?).ok()?;
            url.set_fragment(None);
            (url.origin() == request.origin()).then_some(url)
        };
        Some(Self { status: address(OPERATION_LOCATION)?, result: address(LOCATION)? })
    }
}

/// Reads a body of up to [`MAX_BODY`] bytes. Returns `None` if it fails or is too long.
pub(super) async fn read_limited(body: Body) -> Option<Bytes> {
    Some(Limited::new(body, MAX_BODY).collect().await.ok()?.to_bytes())
}

/// Converts `response` so that it appears to come from `url`. This hides the polled address, which reqwest would show
/// in `Debug` output and errors.
pub(super) fn with_url(url: Url, mut response: http::Response<impl Into<Body>>) -> Response {
    // reqwest can set the URL extension only through a builder.
    if let Ok(carrier) = http::Response::builder().url(url).body(()) {
        response.extensions_mut().extend(carrier.into_parts().0.extensions);
    }
    response.into()
}
