//! Recognizes the responses with which axum refuses a request before its handler runs.
//!
//! They are never stored, because a bad release may have caused them, and the retry must then reach the fixed handler.
//! axum does not mark them, so they are recognized by their text.

use bytes::Bytes;
use http::{Response, StatusCode, header};
use http_body::Body as _;

use crate::body::Body;
use crate::writes::Writes;

/// How the rejections of axum's extractors begin. Einmal's `Json` has the rejections of axum's.
const TEXTS: [&str; 17] = [
    "Expected request with `Content-Type: application/json`",
    "Failed to buffer the request body",
    "Failed to deserialize form",
    "Failed to deserialize query string",
    "Failed to deserialize the JSON body into the target type",
    "Failed to parse the request body as JSON",
    "Form requests must have `Content-Type: application/x-www-form-urlencoded`",
    "Invalid URL: ",
    "Invalid UTF-8 in `",
    "Invalid `boundary` for `multipart/form-data` request",
    "Missing request extension",
    "No matched path found",
    "No paths parameters found for matched route",
    "Request body didn't contain valid UTF-8",
    "The matched route is not nested",
    "Unsupported type `",
    "Wrong number of path arguments for `Path`",
];

/// Returns whether a buffered response comes from one of axum's extractors, or from a route that lacks the method.
pub(crate) fn is_rejection<R: http_body::Body<Data = Bytes>>(response: &Response<Body<R>>) -> bool {
    let status = response.status();
    // Only a handler can ask for a commit.
    if status.as_u16() < 400 || response.extensions().get() == Some(&Writes::Commit) {
        return false;
    }
    let body = response.body();
    let Some(text) = body.buffered() else {
        return status == StatusCode::METHOD_NOT_ALLOWED && body.is_end_stream();
    };
    let content_type = response.headers().get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value == "text/plain; charset=utf-8")
        && TEXTS.iter().any(|start| text.starts_with(start.as_bytes()))
}
