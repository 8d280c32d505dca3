//! Buffers a handler's response and produces the record that is stored for duplicates.

use std::panic::AssertUnwindSafe;

use bytes::Bytes;
use einmal::__private::log_repeated;
use einmal::DedupKey;
use futures_util::FutureExt;
use http::{HeaderMap, HeaderValue, Response, header, response};

use crate::body::{self, Body, ReadResult, Timeout};
use crate::problem;
use crate::rejection::is_rejection;
use crate::replay;
use crate::route::Route;

/// A response for the client, and the record to store for duplicates. Without a record, the claim is released.
pub(crate) struct RecordedResponse<R, E> {
    pub(crate) response: Result<Response<Body<R>>, E>,
    pub(crate) record: Option<Bytes>,
    /// The problem code, if the layer replaced the handler's response with a problem.
    pub(crate) code: Option<&'static str>,
}

impl Route {
    /// Records a response if the response policy selects it, and it is no rejection. The body is buffered before the
    /// client gets any of it, so that the response is stored even if the client never reads it.
    pub(crate) async fn record_by_policy<R, E>(
        &self,
        parts: response::Parts,
        body: R,
    ) -> RecordedResponse<R, E>
    where
        R: http_body::Body<Data = Bytes>,
    {
        if !self.config.responses.stores(&parts) {
            return RecordedResponse {
                response: Ok(Response::from_parts(parts, Body::unread(body))),
                record: None,
                code: None,
            };
        }
        let mut recorded = self.record::<R, E>(parts, body).await;
        if recorded.response.as_ref().is_ok_and(is_rejection) {
            recorded.record = None;
        }
        recorded
    }

    /// Warns if the client gets a response that its retry can't get. A broken body has been logged already, and an
    /// event stream is never meant to be replayed.
    pub(crate) fn warn_if_not_replayable<R, E>(&self, key: &DedupKey, recorded: &RecordedResponse<R, E>) {
        let Ok(response) = &recorded.response else { return };
        let lacks_body = recorded.record.as_deref().is_some_and(replay::lacks_body);
        if lacks_body && recorded.code.is_none() && !is_stream(response.headers()) {
            log_repeated!(warn, format_args!("{} {}", self.label, self.max_response);
                %key, max_response_body = self.max_response,
                "the response exceeds `max_response_body` or `max_response_time`, or has trailers, so it is not \
                 stored, and a retry will get 410");
        }
    }

    /// Records a response regardless of the policy.
    pub(crate) async fn record<R, E>(&self, parts: response::Parts, body: R) -> RecordedResponse<R, E>
    where
        R: http_body::Body<Data = Bytes>,
    {
        let (body, record) = match is_stream(&parts.headers) {
            true => (Body::unread(body), None),
            false => match self.read(body).await {
                ReadResult::Whole { bytes, trailers: None } => {
                    let record = replay::write(&parts, &self.replay_headers, Some(&bytes));
                    (Body::whole(bytes), Some(record).filter(|record| record.len() <= self.max_response))
                }
                ReadResult::Whole { bytes, trailers } => (Body::whole(bytes).with_trailers(trailers), None),
                ReadResult::TooLong(body) | ReadResult::TimedOut(body) => (body, None),
                ReadResult::Broken => {
                    // The handler has responded, so its effect has happened and must not be repeated.
                    tracing::error!(
                        "the response body failed before its end; the request is still recorded as completed"
                    );
                    let detail =
                        "the request was completed, but its response was lost; it will not run again";
                    let problem = problem::internal_error("response-broken", detail);
                    return RecordedResponse {
                        response: Ok(problem.response(self.config.type_base.as_deref())),
                        record: Some(self.record_without_body(&parts)),
                        code: Some(problem.code()),
                    };
                }
            },
        };
        let record = record.unwrap_or_else(|| self.record_without_body(&parts));
        RecordedResponse { response: Ok(Response::from_parts(parts, body)), record: Some(record), code: None }
    }

    /// Returns the record for a response whose body is not stored. Headers are included only for long-running
    /// operations, whose status document shows them.
    fn record_without_body(&self, parts: &response::Parts) -> Bytes {
        let with_headers = self.acceptor.as_ref().map(|_| replay::write(parts, &self.replay_headers, None));
        with_headers
            .filter(|record| record.len() <= self.max_response)
            .unwrap_or_else(|| replay::write(parts, &[], None))
    }

    /// Returns the record of the 500 that is sent when a handler panics.
    pub(crate) fn panic_record(&self) -> Bytes {
        let (parts, body) = problem::panicked().response::<()>(self.config.type_base.as_deref()).into_parts();
        replay::write(&parts, &self.replay_headers, body.buffered())
    }

    /// Returns whether the policy selects the 500 that is sent when a handler panics.
    pub(crate) fn stores_panics(&self) -> bool {
        let (parts, _) = problem::panicked().response::<()>(self.config.type_base.as_deref()).into_parts();
        self.config.responses.stores(&parts)
    }

    /// Buffers a response body within the size and time limits. A body that panics counts as broken.
    async fn read<R: http_body::Body<Data = Bytes>>(&self, body: R) -> ReadResult<R> {
        let timeout = Timeout::Total(self.config.response_time);
        let read = body::read(body, self.max_response, &*self.config.clock, timeout);
        AssertUnwindSafe(read).catch_unwind().await.unwrap_or(ReadResult::Broken)
    }

    /// Returns the response for a handler that panicked. The effect may have happened, as with a handler that returns
    /// 500, so the policy treats both alike.
    pub(crate) fn record_panic<R, E>(&self) -> RecordedResponse<R, E> {
        let problem = problem::panicked();
        RecordedResponse {
            response: Ok(problem.response(self.config.type_base.as_deref())),
            record: self.stores_panics().then(|| self.panic_record()),
            code: Some(problem.code()),
        }
    }
}

/// Returns whether the response is a server-sent event stream, which has no end to wait for.
fn is_stream(headers: &HeaderMap) -> bool {
    const EVENTS: &[u8] = b"text/event-stream";
    let content_type = headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
    let name = content_type.and_then(|value| value.get(..EVENTS.len()));
    name.is_some_and(|name| name.eq_ignore_ascii_case(EVENTS))
}
