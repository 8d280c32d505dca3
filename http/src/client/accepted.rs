//! A 202 that says where its operation's response will be.

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, LOCATION};
use http::{HeaderName, StatusCode};
use http_body_util::{BodyExt, Limited};
use reqwest::{Body, Response, ResponseBuilderExt, Url};

const OPERATION_LOCATION: HeaderName = HeaderName::from_static("operation-location");

/// The most that is read of a 202 or a status, in bytes. Both are small.
const MAX_BODY: usize = 1 << 20;

/// The two addresses of an operation. No `Debug`: they are not to be shown.
pub(super) struct Addresses {
    pub(super) status: Url,
    pub(super) result: Url,
}

impl Addresses {
    /// `None` unless it is a 202 with both, and both have the origin of `request`: they will be sent its credentials.
    pub(super) fn from_response(response: &Response, request: &Url) -> Option<Self> {
        if response.status() != StatusCode::ACCEPTED {
            return None;
        }
        let address = |name| {
            // Relative to who answered. After a redirect that is not who was asked.
            let mut url = response.url().join(response.headers().get(name)?.to_str().ok()?).ok()?;
            url.set_fragment(None);
            (url.origin() == request.origin()).then_some(url)
        };
        Some(Self { status: address(OPERATION_LOCATION)?, result: address(LOCATION)? })
    }
}

/// A 202 in memory. On its connection, the request's timeout would end its body before the caller gets it.
pub(super) struct Accepted(http::Response<Bytes>);

impl Accepted {
    /// Its head, and the body that is still to be [read](Self::read).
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

    /// A body that can't be read stays empty: the addresses are what counts.
    pub(super) async fn read(&mut self, body: Body) {
        let body = read_limited(body).await.unwrap_or_default();
        self.0.headers_mut().insert(CONTENT_LENGTH, body.len().into());
        *self.0.body_mut() = body;
    }

    pub(super) fn into_response(self, url: Url) -> Response {
        with_url(url, self.0)
    }
}

/// `None` when it breaks off or is too long.
pub(super) async fn read_limited(body: Body) -> Option<Bytes> {
    Some(Limited::new(body, MAX_BODY).collect().await.ok()?.to_bytes())
}

/// The response as if `url` had given it. reqwest shows a response's address in its `Debug` and in its errors.
pub(super) fn with_url(url: Url, mut response: http::Response<impl Into<Body>>) -> Response {
    // Only a builder can be told the address.
    if let Ok(carrier) = http::Response::builder().url(url).body(()) {
        response.extensions_mut().extend(carrier.into_parts().0.extensions);
    }
    response.into()
}
