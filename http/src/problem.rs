//! The layer's own answers: `application/problem+json` (RFC 9457), with codes that stay.
//!
//! None of them repeats a key, a scope or a part of a body.

use std::time::Duration;

use bytes::Bytes;
use einmal::jobs::JobError;
use einmal::{InvalidId, StoreError, StoreErrorKind};
use http::header::{CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, Response, StatusCode};
use serde::Serialize;

use crate::body::Body;
use crate::key::InvalidKey;

/// An answer that the layer gives in a handler's place.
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

    pub(crate) const fn after(mut self, wait: Duration) -> Self {
        self.retry_after = Some(wait);
        self
    }

    pub(crate) const fn code(&self) -> &'static str {
        self.code
    }

    /// Whether the same again would get the same.
    #[cfg(feature = "webhook")]
    pub(crate) fn is_final(&self) -> bool {
        self.status.is_client_error()
    }

    /// Whether it is that there is no key at all.
    pub(crate) fn is_missing(&self) -> bool {
        self.code == MISSING
    }

    /// Its type is `base` and the code; without a base it has none, which means that the status says it all.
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
        let (title, status, code, detail) = (self.title, self.status.as_u16(), self.code, &*self.detail);
        Fields { kind, title, status, code, detail }
    }

    pub(crate) fn response<B>(&self, base: Option<&str>) -> Response<Body<B>> {
        let json = serde_json::to_vec(&self.json(base)).unwrap_or_default();
        let mut response = Response::new(Body::whole(Bytes::from(json)));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.extend(self.retry_after.map(|wait| (RETRY_AFTER, seconds(wait))));
        response
    }
}

/// For `Retry-After`: rounded up, and never "at once".
pub(crate) fn seconds(wait: Duration) -> HeaderValue {
    HeaderValue::from((wait.as_secs() + u64::from(wait.subsec_nanos() > 0)).max(1))
}

const MISSING: &str = "key-missing";

pub(crate) fn key(invalid: InvalidKey, header: &str) -> Problem {
    let title = "The idempotency key can't be used";
    let detail = match invalid {
        InvalidKey::Missing => {
            let detail = format!("the header `{header}` must hold a key that is the same on every attempt");
            return Problem::new(StatusCode::BAD_REQUEST, MISSING, "The idempotency key is missing", detail);
        }
        InvalidKey::Repeated => format!("the header `{header}` must be there once"),
        InvalidKey::Empty => format!("the key in `{header}` is empty; it must have at least 1 byte"),
        InvalidKey::TooLong { len, max } => format!("the key has {len} bytes; at most {max} are allowed"),
        InvalidKey::Byte { index } => {
            format!(
                "the header `{header}` has a byte at index {index} that it may not have there; a key is visible ASCII, \
                 and between double quotes where it has a comma or a quote"
            )
        }
        InvalidKey::UnterminatedString => format!("the header `{header}` begins with a quote that does not end"),
        InvalidKey::Unquoted => format!("the header `{header}` must hold a string between double quotes"),
    };
    Problem::new(StatusCode::BAD_REQUEST, "key-invalid", title, detail)
}

pub(crate) fn scope_invalid(problem: InvalidId) -> Problem {
    Problem::new(
        StatusCode::BAD_REQUEST,
        "scope-invalid",
        "The caller's scope can't be used",
        problem.to_string(),
    )
}

pub(crate) fn scope_too_long(len: usize, max: usize) -> Problem {
    let detail = format!("the scope has {len} bytes; at most {max} are allowed");
    Problem::new(StatusCode::BAD_REQUEST, "scope-invalid", "The caller's scope can't be used", detail)
}

pub(crate) fn scope_missing() -> Problem {
    let detail = "the request does not say on whose behalf it is made";
    Problem::new(StatusCode::BAD_REQUEST, "scope-missing", "The caller's scope is missing", detail)
}

pub(crate) fn unauthorized() -> Problem {
    let detail = "a key belongs to a caller, and this one is not known";
    Problem::new(StatusCode::UNAUTHORIZED, "unauthorized", "The caller is not known", detail)
}

pub(crate) fn body_too_long(max: usize) -> Problem {
    let detail = format!("the request's body has more than {max} bytes; nothing was done");
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "body-too-long", "The request is too long", detail)
}

pub(crate) fn body_broken() -> Problem {
    let detail = "the request's body ended before its end; nothing was done";
    Problem::new(StatusCode::BAD_REQUEST, "body-broken", "The request is not complete", detail)
}

pub(crate) fn in_progress(wait: Duration) -> Problem {
    let detail = "a request with this key is being worked on; send it again for its response";
    Problem::new(StatusCode::CONFLICT, "in-progress", "The first request is still running", detail)
        .after(wait)
}

pub(crate) fn key_reused() -> Problem {
    let detail = "the key came before with another request; a new operation needs a new key";
    Problem::new(
        StatusCode::UNPROCESSABLE_ENTITY,
        "key-reused",
        "The idempotency key was used before",
        detail,
    )
}

/// `status` is that of the response which was not kept, where it is known.
pub(crate) fn not_stored(status: Option<StatusCode>) -> Problem {
    let detail = match status {
        Some(status) => {
            format!("the request was completed with status {}; its response was not kept", status.as_u16())
        }
        None => "the request was completed; its response was not kept".to_owned(),
    };
    Problem::new(StatusCode::GONE, "response-not-kept", "Completed, and not to be sent again", detail)
}

pub(crate) fn given_up() -> Problem {
    let detail = "the operation was given up for good; a person has to look at it";
    Problem::new(StatusCode::GONE, "given-up", "The operation was given up", detail)
}

pub(crate) fn unavailable(code: &'static str, detail: &'static str) -> Problem {
    let title = "The request can't be taken now";
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, code, title, detail).after(Duration::from_secs(1))
}

pub(crate) fn from_store_error(error: &StoreError) -> Problem {
    match error.kind() {
        StoreErrorKind::Full => unavailable("full", "no new key can be taken now"),
        _ => unavailable("store-unavailable", "nothing can be remembered now"),
    }
}

pub(crate) fn from_job_error(error: &JobError) -> Problem {
    match error {
        JobError::Store(error) => from_store_error(error),
        _ => Problem::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "body-too-long",
            "The request is too long",
            error.to_string(),
        ),
    }
}

pub(crate) fn draining() -> Problem {
    unavailable("draining", "this server is being stopped")
}

pub(crate) fn not_committed() -> Problem {
    unavailable("not-committed", "the request had no effect, as far as is known; it may be sent again")
}

pub(crate) fn panicked() -> Problem {
    failed("handler-panicked", "the request failed while it was carried out; part of it may have been done")
}

pub(crate) fn failed(code: &'static str, detail: &'static str) -> Problem {
    Problem::new(StatusCode::INTERNAL_SERVER_ERROR, code, "The request failed", detail)
}
