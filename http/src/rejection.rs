//! Recognizes the responses with which axum refuses a request before its handler runs.
//!
//! They are never stored, because a bad release may have caused them, and the retry must then reach the fixed handler.
//! axum does not mark them, so they are recognized by their text.

use bytes::Bytes;
use http::{Response, StatusCode, header};
use http_body::Body as _;

use crate::body::Body;
use crate::writes::Writes;

/// The statuses of axum's rejections, and how their texts begin. Einmal's `Json` has the rejections of axum's.
const REJECTIONS: [(u16, &str); 22] = [
    (415, "Expected request with `Content-Type: application/json`"),
    (400, "Failed to buffer the request body"),
    (413, "Failed to buffer the request body"),
    (400, "Failed to deserialize form"),
    (422, "Failed to deserialize form body"),
    (400, "Failed to deserialize query string"),
    (422, "Failed to deserialize the JSON body into the target type"),
    (400, "Failed to parse the request body as JSON"),
    (415, "Form requests must have `Content-Type: application/x-www-form-urlencoded`"),
    (400, "Invalid URL: Cannot parse "),
    (400, "Invalid URL: Invalid UTF-8 in `"),
    (400, "Invalid URL: missing field `"),
    (400, "Invalid URL: unknown variant `"),
    (400, "Invalid UTF-8 in `"),
    (400, "Invalid `boundary` for `multipart/form-data` request"),
    (500, "Missing request extension"),
    (500, "No matched path found"),
    (500, "No paths parameters found for matched route"),
    (400, "Request body didn't contain valid UTF-8"),
    (500, "The matched route is not nested"),
    (500, "Unsupported type `"),
    (500, "Wrong number of path arguments for `Path`"),
];

/// Returns whether a buffered response comes from one of axum's extractors, or from a route that lacks the method.
pub(crate) fn is_rejection<R: http_body::Body<Data = Bytes>>(response: &Response<Body<R>>) -> bool {
    let status = response.status();
    // Only a handler decides about its writes.
    if status.as_u16() < 400 || response.extensions().get::<Writes>().is_some() {
        return false;
    }
    let body = response.body();
    let Some(text) = body.buffered() else {
        return status == StatusCode::METHOD_NOT_ALLOWED && body.is_end_stream();
    };
    let content_type = response.headers().get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value == "text/plain; charset=utf-8")
        && REJECTIONS.iter().any(|(code, start)| status == *code && text.starts_with(start.as_bytes()))
}
