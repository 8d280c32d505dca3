//! What a sender is told without a handler: that its webhook is received, or what its handshake asks for.

use std::fmt;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};

use crate::body::Body;

/// What a sender is told: to its [handshake](super::Verified::Handshake), or when its webhook is
/// [received](super::Provider::received).
#[derive(Clone, PartialEq, Eq)]
#[must_use]
pub struct Answer {
    pub(super) status: StatusCode,
    headers: Vec<(HeaderName, HeaderValue)>,
    body: Bytes,
}

impl Answer {
    /// This status and no body.
    pub const fn empty(status: StatusCode) -> Self {
        Self { status, headers: Vec::new(), body: Bytes::new() }
    }

    /// 200 and this body, as `text/plain`.
    pub fn text(text: impl Into<Bytes>) -> Self {
        let plain = Self::with_body("text/plain", text.into());
        // It is often an echo, which no browser may take for a page.
        plain.header(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"))
    }

    /// 200 and this body, as `application/json`.
    pub fn json(json: impl Into<Bytes>) -> Self {
        Self::with_body("application/json", json.into())
    }

    /// With this header, in the place of one of its name.
    pub fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.retain(|(other, _)| *other != name);
        self.headers.push((name, value));
        self
    }

    pub(super) fn with_body(content_type: &'static str, body: Bytes) -> Self {
        let headers = vec![(header::CONTENT_TYPE, HeaderValue::from_static(content_type))];
        Self { status: StatusCode::OK, headers, body }
    }

    pub(crate) fn response<B>(&self) -> Response<Body<B>> {
        let mut response = Response::new(Body::whole(self.body.clone()));
        *response.status_mut() = self.status;
        response.headers_mut().extend(self.headers.iter().cloned());
        response
    }
}

/// Without what could be made of a secret.
impl fmt::Debug for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Answer").field("status", &self.status).field("len", &self.body.len()).finish()
    }
}
