//! The GET that asks about an operation.

use std::time::Duration;

use http::{HeaderMap, HeaderName, Method, Version};
use reqwest::{Request, Url};

/// What is taken over from the request that began the operation. No `Debug`: it holds credentials.
pub(super) struct Poll {
    /// Where that request went.
    pub(super) first: Url,
    headers: HeaderMap,
    timeout: Option<Duration>,
    version: Version,
}

impl Poll {
    /// Keeps every header that may say who asks. Nobody here knows which of the custom ones do.
    pub(super) fn after(request: &Request, key: &HeaderName) -> Self {
        let headers = request.headers().iter().filter(|(name, _)| *name != key && !is_about_the_work(name));
        Self {
            first: request.url().clone(),
            headers: headers.map(|(name, value)| (name.clone(), value.clone())).collect(),
            timeout: request.timeout().copied(),
            version: request.version(),
        }
    }

    pub(super) fn to(&self, address: &Url) -> Request {
        let mut request = Request::new(Method::GET, address.clone());
        request.headers_mut().clone_from(&self.headers);
        *request.timeout_mut() = self.timeout;
        *request.version_mut() = self.version;
        request
    }
}

/// Whether it describes the first request's body, or how and on what condition that was to be done.
fn is_about_the_work(name: &HeaderName) -> bool {
    let name = name.as_str();
    name.starts_with("content-")
        || name.starts_with("if-")
        || matches!(
            name,
            "digest" | "expect" | "prefer" | "range" | "repr-digest" | "trailer" | "transfer-encoding"
        )
}
