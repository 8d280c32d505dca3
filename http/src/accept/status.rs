//! Builds the responses that describe a long-running operation: the 202, the status document and the result.

use einmal::claim::FailReason;
use einmal::jobs::Status;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, LOCATION, RETRY_AFTER, VARY};
use http::{HeaderName, HeaderValue, Response, StatusCode};
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::Acceptor;
use super::address::RESULT_SUFFIX;
use crate::body::Body;
use crate::problem::{self, Problem};
use crate::replay::{self, REPLAYED};
use crate::route::Route;

const OPERATION_LOCATION: HeaderName = HeaderName::from_static("operation-location");

impl Acceptor {
    /// Returns the 202 for an operation whose status is at `address`.
    pub(super) fn accepted_response<R>(&self, address: &str) -> Response<Body<R>> {
        #[derive(Serialize)]
        struct Running {
            status: &'static str,
        }
        self.running_response(StatusCode::ACCEPTED, address, Running { status: "running" })
    }

    /// Returns the operation's final response, or 202 if it has none yet.
    pub(super) fn result_response<R>(
        &self,
        route: &Route,
        address: &str,
        status: &Status,
    ) -> Response<Body<R>> {
        let mut response = match final_response::<R>(self.for_client(status)) {
            None => return self.accepted_response(address),
            // The boolean says whether the body was stored.
            Some(Ok((response, true))) => response,
            Some(Ok((response, false))) => {
                problem::not_stored(Some(response.status())).response(route.config.type_base.as_deref())
            }
            Some(Err(problem)) => problem.response(route.config.type_base.as_deref()),
        };
        response.headers_mut().insert(REPLAYED, HeaderValue::from_static("true"));
        response
    }

    /// Returns the JSON status document, with `code_while_running` until the operation has ended, and with 200
    /// afterwards.
    pub(super) fn status_response<R>(
        &self,
        route: &Route,
        address: &str,
        status: &Status,
        code_while_running: StatusCode,
    ) -> Response<Body<R>> {
        let status = self.for_client(status);
        let fields = match final_response::<()>(status) {
            None => return self.running_response(code_while_running, address, running_status(status)),
            Some(Ok((response, is_complete))) => finished_status(&response, is_complete),
            Some(Err(problem)) => {
                let error = problem.json(route.config.type_base.as_deref());
                match status {
                    Status::Done(_) => json!({ "status": "succeeded" }),
                    // Polling clients expect the American spelling, with one "l".
                    Status::Cancelled => json!({ "status": "canceled" }),
                    Status::Interrupted => json!({ "status": "interrupted", "error": error }),
                    _ => json!({ "status": "failed", "error": error }),
                }
            }
        };
        document(StatusCode::OK, address, fields)
    }

    /// Returns the status that the client sees. An operation that has used up its default retries may have had a part
    /// of its effect. As `failed`, it would invite a second request under a new key.
    fn for_client<'a>(&self, status: &'a Status) -> &'a Status {
        static INTERRUPTED: Status = Status::Interrupted;
        let is_exhausted = matches!(status, Status::Failed(failed) if failed.reason == FailReason::Attempts);
        if is_exhausted && self.settings.has_default_retries() { &INTERRUPTED } else { status }
    }

    fn running_response<R>(
        &self,
        code: StatusCode,
        address: &str,
        fields: impl Serialize,
    ) -> Response<Body<R>> {
        let mut response = document(code, address, fields);
        let headers = response.headers_mut();
        headers.insert(RETRY_AFTER, problem::retry_after_value(self.settings.retry_after));
        headers.insert(VARY, HeaderValue::from_static("prefer"));
        if code == StatusCode::ACCEPTED {
            headers.extend(HeaderValue::from_str(address).ok().map(|value| (OPERATION_LOCATION, value)));
            headers.extend(
                HeaderValue::try_from([address, RESULT_SUFFIX].concat()).ok().map(|value| (LOCATION, value)),
            );
        }
        response
    }
}

/// The stored response and whether its body was stored, or the problem that explains why there is no response.
type FinalResponse<R> = Result<(Response<Body<R>>, bool), Problem>;

/// Returns the final response, or `None` while the operation is running.
fn final_response<R>(status: &Status) -> Option<FinalResponse<R>> {
    Some(Err(match status {
        Status::Done(outcome) => {
            return Some(
                outcome.result.bytes().and_then(replay::decode).ok_or_else(|| problem::not_stored(None)),
            );
        }
        Status::Failed(_) => problem::internal_error(
            "operation-failed",
            "the handler returned no response; the operation may be partially applied",
        ),
        Status::Interrupted => problem::internal_error("interrupted", "interrupted: outcome unknown"),
        Status::Cancelled => Problem::new(
            StatusCode::GONE,
            "canceled",
            "The operation was canceled",
            "the operation was not completed; an attempt that failed earlier may be partially applied",
        ),
        _ => return None,
    }))
}

/// Returns the status fields of an operation that has not ended.
fn running_status(status: &Status) -> Value {
    let mut fields = Map::from_iter([("status".to_owned(), "running".into())]);
    if let Status::Open { progress, cancel_requested, .. } = status {
        fields
            .extend(serde_json::from_slice(progress).ok().map(|progress| ("progress".to_owned(), progress)));
        fields.extend(cancel_requested.then(|| ("cancel_requested".to_owned(), true.into())));
    }
    fields.into()
}

/// Returns the status fields of an operation whose handler has responded.
fn finished_status(response: &Response<Body<()>>, is_complete: bool) -> Value {
    let code = response.status();
    let mut headers = Map::new();
    for name in response.headers().keys() {
        let values =
            response.headers().get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
        headers.insert(name.to_string(), values.collect::<Vec<_>>().join(", ").into());
    }
    let content_type = headers
        .get(CONTENT_TYPE.as_str())
        .and_then(Value::as_str)
        .and_then(|content_type| content_type.parse::<mime::Mime>().ok());
    let head = json!({ "status": code.as_u16(), "headers": headers, "body_kept": is_complete });
    if code.as_u16() < 400 {
        return json!({ "status": "succeeded", "response": head });
    }
    let handler_problem = response.body().buffered().filter(|_| {
        content_type.is_some_and(|content_type| content_type.essence_str() == "application/problem+json")
    });
    let error = handler_problem.and_then(|body| einmal::__private::json::read(body).ok()).filter(Value::is_object).unwrap_or_else(|| {
        json!({ "title": code.canonical_reason().unwrap_or("The request failed"), "status": code.as_u16(), "detail": "see the operation's result for the response" })
    });
    json!({ "status": "failed", "response": head, "error": error })
}

/// Returns a JSON response with the operation's two addresses and `fields`.
fn document<R>(code: StatusCode, address: &str, fields: impl Serialize) -> Response<Body<R>> {
    #[derive(Serialize)]
    struct Document<'a, M> {
        operation: &'a str,
        result: String,
        #[serde(flatten)]
        fields: M,
    }
    let document = Document { operation: address, result: [address, RESULT_SUFFIX].concat(), fields };
    // Serialization cannot fail: the target is in memory, and all keys are strings.
    let mut json = serde_json::to_vec(&document).unwrap_or_default();
    json.push(b'\n');
    let mut response = Response::new(Body::whole(json.into()));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
