//! The error responses that this crate generates: `application/problem+json` (RFC 9457) with a stable `code`.
//!
//! They never contain a key, a scope or any part of a body.

use std::time::Duration;

use bytes::Bytes;
use einmal::jobs::JobError;
use einmal::{InvalidId, StoreError, StoreErrorKind, Unsettled};
use http::header::{CACHE_CONTROL, CONNECTION, CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, Response, StatusCode};
use serde::Serialize;

use crate::body::Body;
use crate::key::InvalidKey;

/// An error response that is sent instead of a handler's response.
#[derive(Clone, Debug)]
pub(crate) struct Problem {
    status: StatusCode,
    code: &'static str,
    title: &'static str,
    detail: String,
    retry_after: Option<Duration>,
}

impl Problem {
    pub(crate) fn new(
        status: StatusCode,
        code: &'static str,
        title: &'static str,
        detail: impl Into<String>,
    ) -> Self {
        Self { status, code, title, detail: detail.into(), retry_after: None }
    }

    /// Sets the `Retry-After` of the response.
    pub(crate) const fn with_retry_after(mut self, wait: Duration) -> Self {
        self.retry_after = Some(wait);
        self
    }

    pub(crate) const fn code(&self) -> &'static str {
        self.code
    }

    /// Returns whether a retry of the same request would fail in the same way.
    #[cfg(feature = "webhook")]
    pub(crate) fn is_permanent(&self) -> bool {
        self.status.is_client_error()
    }

    /// Returns whether the request had no key header at all.
    pub(crate) fn is_key_missing(&self) -> bool {
        self.code == KEY_MISSING
    }

    /// Returns the JSON body. Its `type` is `base` followed by the code. Without a base, `type` is omitted, which in
    /// RFC 9457 means that the status code describes the problem.
    pub(crate) fn json(&self, base: Option<&str>) -> impl Serialize {
        #[derive(Serialize)]
        struct Fields<'a> {
            #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
            kind: Option<String>,
            title: &'a str,
            status: u16,
            code: &'a str,
            detail: &'a str,
        }
        let kind = base.map(|base| format!("{base}{}", self.code));
        let title = self.title;
        let status = self.status.as_u16();
        let code = self.code;
        let detail = &*self.detail;
        Fields { kind, title, status, code, detail }
    }

    pub(crate) fn response<B>(&self, base: Option<&str>) -> Response<Body<B>> {
        let json = serde_json::to_vec(&self.json(base)).unwrap_or_default();
        let mut response = Response::new(Body::whole(Bytes::from(json)));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.extend(self.retry_after.map(|wait| (RETRY_AFTER, retry_after_value(wait))));
        if self.status == StatusCode::REQUEST_TIMEOUT {
            // The server would otherwise be free to wait for the rest of the body.
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

/// Formats a `Retry-After` value in seconds, rounded up and at least 1.
pub(crate) fn retry_after_value(wait: Duration) -> HeaderValue {
    HeaderValue::from((wait.as_secs() + u64::from(wait.subsec_nanos() > 0)).max(1))
}

const KEY_MISSING: &str = "key-missing";

pub(crate) fn invalid_key(invalid: InvalidKey, header: &str) -> Problem {
    let title = "The idempotency key is invalid";
    let detail = match invalid {
        InvalidKey::Missing => {
            let detail =
                format!("the header `{header}` must contain a key that is the same on every attempt");
            return Problem::new(
                StatusCode::BAD_REQUEST,
                KEY_MISSING,
                "The idempotency key is missing",
                detail,
            );
        }
        InvalidKey::Repeated => format!("the header `{header}` must occur only once"),
        InvalidKey::Empty => format!("the key in `{header}` is empty; it must have at least 1 byte"),
        InvalidKey::TooLong { len, max } => format!("the key has {len} bytes; at most {max} are allowed"),
        InvalidKey::Byte { index } => {
            format!(
                "the header `{header}` has an invalid byte at index {index}; a key must be visible ASCII, \
                 and must be in double quotes if it contains a comma or a quote"
            )
        }
        InvalidKey::UnterminatedString => {
            format!("the header `{header}` has an opening quote but no closing quote")
        }
        InvalidKey::Unquoted => format!("the header `{header}` must contain a string in double quotes"),
    };
    Problem::new(StatusCode::BAD_REQUEST, "key-invalid", title, detail)
}

pub(crate) fn scope_invalid(problem: InvalidId) -> Problem {
    Problem::new(
        StatusCode::BAD_REQUEST,
        "scope-invalid",
        "The caller's scope is invalid",
        problem.to_string(),
    )
}

pub(crate) fn scope_too_long(len: usize, max: usize) -> Problem {
    let detail = format!("the scope has {len} bytes; at most {max} are allowed");
    Problem::new(StatusCode::BAD_REQUEST, "scope-invalid", "The caller's scope is invalid", detail)
}

pub(crate) fn scope_missing() -> Problem {
    let detail = "the request does not identify its caller";
    Problem::new(StatusCode::BAD_REQUEST, "scope-missing", "The caller's scope is missing", detail)
}

pub(crate) fn unauthorized() -> Problem {
    let detail = "this request requires an authenticated caller";
    Problem::new(StatusCode::UNAUTHORIZED, "unauthorized", "The caller is not authenticated", detail)
}

pub(crate) fn body_too_long(max: usize) -> Problem {
    let detail = format!("the request body exceeds {max} bytes; the request was not processed");
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "body-too-long", "The request is too large", detail)
}

pub(crate) fn body_broken() -> Problem {
    let detail = "the request body was truncated; the request was not processed";
    Problem::new(StatusCode::BAD_REQUEST, "body-broken", "The request is incomplete", detail)
}

pub(crate) fn body_stalled() -> Problem {
    let detail = "the request body made no progress for a minute; the request was not processed";
    Problem::new(StatusCode::REQUEST_TIMEOUT, "body-stalled", "The request is incomplete", detail)
}

pub(crate) fn in_progress(wait: Duration) -> Problem {
    let detail = "a request with this key is in progress; retry to get its response";
    Problem::new(StatusCode::CONFLICT, "in-progress", "The first request is still running", detail)
        .with_retry_after(wait)
}

pub(crate) fn key_reused() -> Problem {
    let detail = "the key was already used with a different request; a new operation needs a new key";
    Problem::new(
        StatusCode::UNPROCESSABLE_ENTITY,
        "key-reused",
        "The idempotency key was used before",
        detail,
    )
}

/// The problem for a duplicate whose original response was not stored. `status` is that response's status, if known.
pub(crate) fn not_stored(status: Option<StatusCode>) -> Problem {
    let detail = match status {
        Some(status) => {
            format!("the request was completed with status {}; its response was not stored", status.as_u16())
        }
        None => "the request was completed; its response was not stored".to_owned(),
    };
    Problem::new(
        StatusCode::GONE,
        "response-not-kept",
        "The request was already completed; do not retry",
        detail,
    )
}

pub(crate) fn failed_permanently() -> Problem {
    let detail = "the operation failed permanently and needs manual intervention";
    Problem::new(StatusCode::GONE, "given-up", "The operation failed permanently", detail)
}

pub(crate) fn unavailable(code: &'static str, detail: &'static str) -> Problem {
    let title = "The service is temporarily unavailable";
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, code, title, detail)
        .with_retry_after(Duration::from_secs(1))
}

pub(crate) fn from_store_error(error: &StoreError) -> Problem {
    match error.kind() {
        StoreErrorKind::Full => {
            unavailable("full", "the store or queue is full and accepts no new keys; retry later")
        }
        _ => unavailable("store-unavailable", "the idempotency store is unavailable; retry later"),
    }
}

pub(crate) fn from_job_error(error: &JobError) -> Problem {
    match error {
        JobError::Store(error) => from_store_error(error),
        _ => Problem::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "body-too-long",
            "The request is too large",
            error.to_string(),
        ),
    }
}

pub(crate) fn draining() -> Problem {
    unavailable("draining", "the server is shutting down")
}

pub(crate) fn not_committed() -> Problem {
    unavailable("not-committed", "the request had no known effect; retry with the same key")
}

/// The problem for a failed commit. If the database refused the handler's writes, a retry would fail in the same way,
/// so the client is not asked for one.
pub(crate) fn from_commit_error(error: &Unsettled) -> Problem {
    refusal(error).map_or_else(not_committed, |_| {
        internal_error("commit-refused", "the database refused to commit; the request had no known effect")
    })
}

/// Describes a failed commit for the log.
pub(crate) fn describe_commit_error(error: &Unsettled) -> String {
    refusal(error).map_or_else(
        || error.to_string(),
        |cause| format!("the database refused to commit, so the writes were rolled back: {cause}"),
    )
}

fn refusal(error: &Unsettled) -> Option<&StoreError> {
    match error {
        Unsettled::OutcomeUnknown(Some(error)) if error.kind() == StoreErrorKind::Misuse => Some(error),
        _ => None,
    }
}

pub(crate) fn panicked() -> Problem {
    internal_error(
        "handler-panicked",
        "the handler failed unexpectedly; the request may be partially applied",
    )
}

pub(crate) fn internal_error(code: &'static str, detail: &'static str) -> Problem {
    Problem::new(StatusCode::INTERNAL_SERVER_ERROR, code, "The request failed", detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refused_commit_is_logged_as_rolled_back() {
        for (kind, is_definite) in [(StoreErrorKind::Misuse, true), (StoreErrorKind::Unavailable, false)] {
            let text =
                describe_commit_error(&Unsettled::OutcomeUnknown(Some(StoreError::new(kind, "the cause"))));
            assert_eq!(
                ["rolled back", "not known", "the cause"].map(|part| text.contains(part)),
                [is_definite, !is_definite, true]
            );
        }
    }
}
