//! What is kept of a handler's response.

use std::panic::AssertUnwindSafe;

use bytes::Bytes;
use futures_util::FutureExt;
use http::{HeaderValue, Response, header, response};

use crate::body::{self, Body, ReadResult};
use crate::problem;
use crate::replay;
use crate::route::Route;

/// A response, and what answers its repeats; `None` frees the key.
pub(crate) struct RecordedResponse<R, E> {
    pub(crate) response: Result<Response<Body<R>>, E>,
    pub(crate) record: Option<Bytes>,
    /// The code of the layer's own answer, where it gives one in the handler's place.
    pub(crate) code: Option<&'static str>,
}

impl Route {
    /// Reads a response that is to be kept whole, before its client gets any of it: to store it must not depend on a
    /// client that reads.
    pub(crate) async fn record_by_policy<R, E>(&self, response: Response<R>) -> RecordedResponse<R, E>
    where
        R: http_body::Body<Data = Bytes>,
    {
        let (parts, body) = response.into_parts();
        if !self.config.responses.keeps(&parts) {
            return RecordedResponse {
                response: Ok(Response::from_parts(parts, Body::untouched(body))),
                record: None,
                code: None,
            };
        }
        self.record(parts, body).await
    }

    /// The same whatever the policy says.
    pub(crate) async fn record<R, E>(&self, parts: response::Parts, body: R) -> RecordedResponse<R, E>
    where
        R: http_body::Body<Data = Bytes>,
    {
        let (body, record) = match is_stream(&parts) {
            true => (Body::untouched(body), None),
            false => match self.read(body).await {
                ReadResult::Whole { bytes, trailers: None } => {
                    let record = replay::write(&parts, &self.replay_headers, Some(&bytes));
                    (Body::whole(bytes), Some(record).filter(|record| record.len() <= self.max_response))
                }
                ReadResult::Whole { bytes, trailers } => (Body::whole(bytes).with_trailers(trailers), None),
                ReadResult::TooLong(body) => (body, None),
                ReadResult::Broken => {
                    // The handler has answered, so that its effect is there: this is no reason to have it again.
                    tracing::error!(
                        "the response's body failed before its end; its request is done all the same"
                    );
                    let detail =
                        "the request was carried out, and its response is lost; it is not carried out again";
                    let problem = problem::failed("response-broken", detail);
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

    /// The record of a response whose body is not kept. Its headers are of use only to a client that never got it.
    fn record_without_body(&self, parts: &response::Parts) -> Bytes {
        let with_headers = self.acceptor.as_ref().map(|_| replay::write(parts, &self.replay_headers, None));
        with_headers
            .filter(|record| record.len() <= self.max_response)
            .unwrap_or_else(|| replay::write(parts, &[], None))
    }

    pub(crate) fn panic_record(&self) -> Bytes {
        let (parts, body) = problem::panicked().response::<()>(self.config.type_base.as_deref()).into_parts();
        replay::write(&parts, &self.replay_headers, body.ready())
    }

    /// A body that panics has broken off.
    async fn read<R: http_body::Body<Data = Bytes>>(&self, body: R) -> ReadResult<R> {
        // Made only when it is needed: most bodies are there at once.
        let deadline = async { self.config.clock.sleep(self.config.response_time).await };
        let read = AssertUnwindSafe(body::read(body, self.max_response, deadline)).catch_unwind().await;
        read.unwrap_or(ReadResult::Broken)
    }

    /// The answer of a handler that panicked. It may have had its effect, as one that answered 500 may: what becomes of
    /// that one's response becomes of this.
    pub(crate) fn panicked<R, E>(&self) -> RecordedResponse<R, E> {
        let problem = problem::panicked();
        let (parts, body) = problem.response(self.config.type_base.as_deref()).into_parts();
        let keeps = self.config.responses.keeps(&parts);
        let record = keeps.then(|| self.panic_record());
        RecordedResponse { response: Ok(Response::from_parts(parts, body)), record, code: Some(problem.code()) }
    }
}

/// A stream of events has no end that could be waited for.
fn is_stream(response: &response::Parts) -> bool {
    const EVENTS: &[u8] = b"text/event-stream";
    let content_type = response.headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
    let name = content_type.and_then(|value| value.get(..EVENTS.len()));
    name.is_some_and(|name| name.eq_ignore_ascii_case(EVENTS))
}
