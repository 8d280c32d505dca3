//! The GET that asks about an operation.

use std::time::Duration;

use http::{HeaderMap, HeaderName, Method, Version};
use reqwest::{Request, Url};

/// What is taken over from the request that began the operation. No `Debug`: it holds credentials.
pub(super) struct PollTemplate {
    /// Where that request went.
    pub(super) original_url: Url,
    headers: HeaderMap,
    timeout: Option<Duration>,
    version: Version,
}

impl PollTemplate {
    /// Keeps every header that may say who asks. Nobody here knows which of the custom ones do.
    pub(super) fn from_request(request: &Request, key: &HeaderName) -> Self {
        let headers = request.headers().iter().filter(|(name, _)| *name != key && !is_operation_header(name));
        Self {
            original_url: request.url().clone(),
            headers: headers.map(|(name, value)| (name.clone(), value.clone())).collect(),
            timeout: request.timeout().copied(),
            version: request.version(),
        }
    }

    pub(super) fn request(&self, address: &Url) -> Request {
        let mut request = Request::new(Method::GET, address.clone());
        request.headers_mut().clone_from(&self.headers);
        *request.timeout_mut() = self.timeout;
        *request.version_mut() = self.version;
        request
    }
}

/// Whether it describes the first request's body, or how and on what condition that was to be done.
fn is_operation_header(name: &HeaderName) -> bool {
    let name = name.as_str();
    name.starts_with("content-")
        || name.starts_with("if-")
        || matches!(
            name,
            "digest" | "expect" | "prefer" | "range" | "repr-digest" | "trailer" | "transfer-encoding"
        )
}
