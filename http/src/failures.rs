//! Records the results of a layer's handlers, from which its health follows.
//!
//! Invariant: A request without a caller and a key, or with a 3xx or 4xx response, is neither a failure nor a success.
//! Tested by `unauthenticated_requests_neither_raise_nor_clear_an_issue`.

use std::any::Any;

use einmal::DedupKey;
use http::{Extensions, StatusCode};

use crate::route::Route;

/// A response extension with the error behind a 5xx. The client never sees it.
#[derive(Clone, Debug)]
pub struct FailureCause(pub String);

impl FailureCause {
    pub(crate) fn from_panic(panic: &(dyn Any + Send)) -> Self {
        let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref().map(String::as_str));
        Self(format!("the handler panicked: {}", text.unwrap_or("no message")))
    }
}

impl Route {
    pub(crate) fn record_response(&self, key: &DedupKey, status: StatusCode, extensions: &Extensions) {
        if status.is_server_error() {
            let cause = extensions.get::<FailureCause>().map(|FailureCause(cause)| cause.clone());
            let cause = cause.unwrap_or_else(|| format!("the handler responded with {status}"));
            self.endpoint.record_failure(key, &cause);
        } else if status.is_success() {
            self.endpoint.record_success(key);
        } else if status.is_redirection() {
            // A redirect may be a form's success or lead to a login page, so it says nothing about other requests.
            self.endpoint.resolve(key);
        }
    }
}
