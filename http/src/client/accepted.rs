//! Reads a 202 response: extracts the operation's addresses, and buffers the response so that it can be returned
//! later.

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, LOCATION};
use http::{HeaderName, StatusCode};
use http_body_util::{BodyExt, Limited};
use reqwest::{Body, Response, ResponseBuilderExt, Url};

const OPERATION_LOCATION: HeaderName = HeaderName::from_static("operation-location");

/// The maximum number of bytes read from a 202 or a status document. Both are normally small.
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

/// A buffered 202. If its body stayed on the connection, the request timeout could expire before the caller reads it.
pub(super) struct Accepted(http::Response<Bytes>);

impl Accepted {
    /// Splits a response into its head and the body that still has to be [read](Self::read).
    pub(super) fn split(response: Response) -> (Self, Body) {
        let (mut head, body) = http::Response::from(response).into_parts();
        head.headers.remove(CONTENT_LENGTH);
        for name in [OPERATION_LOCATION, LOCATION] {
            if let Some(address) = head.headers.get_mut(name) {
                address.set_sensitive(true);
            }
        }
        (Self(http::Response::from_parts(head, Bytes::new())), body)
    }

    /// Buffers the body. An unreadable body is left empty, because only the addresses matter.
    pub(super) async fn read(&mut self, body: Body) {
        let body = read_limited(body).await.unwrap_or_default();
        self.0.headers_mut().insert(CONTENT_LENGTH, body.len().into());
        *self.0.body_mut() = body;
    }

    pub(super) fn into_response(self, url: Url) -> Response {
        with_url(url, self.0)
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
