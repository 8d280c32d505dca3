//! `Answer`, a response that the user chooses: an acknowledgement, a handshake response, or that for a rejected event.

use std::fmt;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};

use crate::body::Body;

/// An HTTP response to a webhook sender: the response to a [handshake](super::Verified::Handshake) or to a
/// [rejected](super::WebhookReceiverBuilder::on_reject) event, or the acknowledgement that a webhook was
/// [received](super::Provider::received).
///
/// ```
/// use einmal_http::webhook::{Answer, Provider};
///
/// # fn verify(_: &Webhook<'_>) -> Result<Verified, Refused> { Err(Refused::Signature) }
/// # use einmal_http::webhook::{Refused, Verified, Webhook};
/// // This sender retries until the response body is `OK`.
/// let provider = Provider::custom("carrier", verify).received(Answer::text("OK"));
/// ```
#[doc(alias = "Response")]
#[derive(Clone, PartialEq, Eq)]
#[must_use]
pub struct Answer {
    pub(super) status: StatusCode,
    headers: Vec<(HeaderName, HeaderValue)>,
    body: Bytes,
}

impl Answer {
    /// Creates a response with this status and no body.
    pub const fn empty(status: StatusCode) -> Self {
        Self { status, headers: Vec::new(), body: Bytes::new() }
    }

    /// Creates a 200 response with a `text/plain` body.
    pub fn text(text: impl Into<Bytes>) -> Self {
        let plain = Self::with_body("text/plain", text.into());
        // The body often echoes the request, so a browser must not interpret it as HTML.
        plain.header(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"))
    }

    /// Creates a 200 response with an `application/json` body.
    pub fn json(json: impl Into<Bytes>) -> Self {
        Self::with_body("application/json", json.into())
    }

    /// Sets the status.
    pub const fn status(mut self, status: StatusCode) -> Self {
        self.status = status;
        self
    }

    /// Sets a header, replacing any header with the same name.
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

/// Omits the headers and body, which may be derived from a secret.
impl fmt::Debug for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Answer").field("status", &self.status).field("len", &self.body.len()).finish()
    }
}
