//! Tests of how the client middleware polls a 202 until the final response.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use einmal::{Backoff, Clock, Timestamp};
use einmal_http::client::{OutcomeUnknown, SameKey};
use einmal_testkit::ManualClock;
use futures_util::future::BoxFuture;
use http::request::Parts;
use reqwest::Response;
use reqwest::redirect::Policy;
use reqwest_middleware::{ClientBuilder, ClientWithMiddleware, Middleware, Next, RequestBuilder};
use tokio::sync::watch;

use super::SECOND;
use crate::common::serve;

const STATUS: &str = "/operations/s3cret";
const RESULT: &str = "/operations/s3cret/result";
const REPLAYED: (&str, &str) = ("idempotent-replayed", "true");
const MINUTE: Duration = Duration::from_secs(60);

/// A clock on which sleeps under a minute complete immediately and are recorded. Longer sleeps are timeouts, which
/// fire only when the clock reaches them.
#[derive(Clone, Debug)]
struct FastForwardClock {
    clock: ManualClock,
    waits: Arc<Mutex<Vec<u64>>>,
}

impl Clock for FastForwardClock {
    fn wall(&self) -> Timestamp {
        self.clock.wall()
    }

    fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let sleep = self.clock.sleep(duration);
        if duration < MINUTE {
            self.waits.lock().unwrap().push(duration.as_secs());
            self.clock.advance(duration);
        }
        sleep
    }
}

/// What the mock server does with one request.
enum Step {
    Respond(http::Response<Body>),
    /// Close the connection without a response.
    Disconnect,
    /// Never respond.
    Hang,
}

fn respond(status: u16, headers: &[(&str, &str)], body: impl Into<Body>) -> Step {
    let mut response = http::Response::builder().status(status);
    for (name, value) in headers {
        response = response.header(*name, *value);
    }
    Step::Respond(response.body(body.into()).unwrap())
}

/// Responds with a 202 that has both addresses, and `after` as its `retry-after`.
fn accepted(after: &str) -> Step {
    let headers = [("operation-location", STATUS), ("location", RESULT), ("retry-after", after)];
    respond(202, &headers, format!("running {after}"))
}

fn final_response() -> Step {
    respond(201, &[REPLAYED], "done")
}

/// A server that performs one step per request and responds with 404 when none is left. It also holds its clients'
/// clock.
struct Mock {
    url: String,
    steps: Arc<Mutex<VecDeque<Step>>>,
    seen: watch::Receiver<Vec<Parts>>,
    time: FastForwardClock,
}

impl Mock {
    async fn serve(steps: impl IntoIterator<Item = Step>) -> Self {
        let steps = Arc::new(Mutex::new(VecDeque::from_iter(steps)));
        let (record_request, seen) = watch::channel(Vec::new());
        let left = Arc::clone(&steps);
        let router = Router::new().fallback(move |request: Request| {
            let step = left.lock().unwrap().pop_front().unwrap_or_else(|| respond(404, &[], ""));
            let (head, body) = request.into_parts();
            record_request.send_modify(|seen| seen.push(head));
            async move {
                axum::body::to_bytes(body, usize::MAX).await.unwrap();
                match step {
                    Step::Respond(response) => response,
                    // Ends the connection's task without printing a panic message.
                    Step::Disconnect => std::panic::resume_unwind(Box::new(())),
                    Step::Hang => std::future::pending().await,
                }
            }
        });
        let time = FastForwardClock { clock: ManualClock::new(), waits: Arc::default() };
        Self { url: format!("http://{}", serve(router).await), steps, seen, time }
    }

    fn client(&self, same_key: SameKey, redirects: Policy) -> ClientWithMiddleware {
        let plain = reqwest::Client::builder().no_proxy().redirect(redirects).build().unwrap();
        ClientBuilder::new(plain).with(same_key.clock(Arc::new(self.time.clone()))).build()
    }

    fn post(&self, same_key: SameKey) -> RequestBuilder {
        self.client(same_key, Policy::default()).post(format!("{}/pay", self.url)).body("100")
    }

    async fn pay(&self) -> Response {
        send(self.post(SameKey::default())).await
    }

    fn paths(&self) -> Vec<String> {
        self.seen.borrow().iter().map(|head| head.uri.to_string()).collect()
    }

    fn waits(&self) -> Vec<u64> {
        self.time.waits.lock().unwrap().clone()
    }

    /// Waits until the server has seen `requests` requests, then advances the clock.
    async fn advance_at(&self, requests: usize, by: Duration) {
        self.seen.clone().wait_for(|seen| seen.len() >= requests).await.unwrap();
        self.time.clock.advance(by);
    }
}

async fn send(request: RequestBuilder) -> Response {
    tokio::time::timeout(10 * SECOND, request.send()).await.unwrap().unwrap()
}

/// Sends a request whose polling must fail.
async fn send_unfinished(request: RequestBuilder) -> OutcomeUnknown {
    let error = tokio::time::timeout(10 * SECOND, request.send()).await.unwrap().unwrap_err();
    let reqwest_middleware::Error::Middleware(error) = error else { panic!("{error:?}") };
    let unknown: OutcomeUnknown = error.downcast().unwrap();
    assert_eq!(unknown.status_url().path(), STATUS);
    unknown
}

async fn status_and_text(response: Response) -> String {
    format!("{} {}", response.status().as_u16(), response.text().await.unwrap())
}

#[tokio::test]
async fn polls_obey_retry_after_and_wait_at_least_a_second() {
    let mock =
        Mock::serve([accepted("3"), accepted("45"), accepted("0"), accepted("soon"), final_response()]).await;
    assert_eq!(status_and_text(mock.pay().await).await, "201 done");
    assert_eq!(mock.paths(), ["/pay", RESULT, RESULT, RESULT, RESULT]);
    assert_eq!(mock.waits(), [3, 45, 1, 1]);
}

#[tokio::test]
async fn replayed_response_ends_polling_regardless_of_status() {
    for status in [200, 202, 303, 404, 409, 422, 500, 503] {
        let stored = respond(status, &[REPLAYED, ("location", "/own"), ("retry-after", "1")], "stored");
        let mock = Mock::serve([accepted("1"), stored]).await;
        let response = send(mock.client(SameKey::default(), Policy::none()).post(&mock.url)).await;
        assert_eq!(response.headers()["location"], "/own");
        assert_eq!(response.content_length(), Some(6));
        assert_eq!((status_and_text(response).await, mock.paths().len()), (format!("{status} stored"), 2));
    }
}

#[tokio::test]
async fn poll_keeps_credentials_and_drops_operation_headers() {
    let mock = Mock::serve([]).await;
    let (status, result) = (format!("{}{STATUS}", mock.url), format!("{}{RESULT}", mock.url));
    let absolute = respond(202, &[("operation-location", &status), ("location", &result)], "");
    mock.steps.lock().unwrap().extend([absolute, final_response()]);
    let same_key = SameKey::default().header_name("x-key".parse().unwrap());
    // A request with a streaming body cannot be retried, but its 202 can still be polled.
    let stream = reqwest::Body::wrap(String::from("100"));
    let mut request = mock.post(same_key).bearer_auth("token").header("x-tenant", "a").body(stream);
    for name in ["content-type", "content-digest", "if-match", "prefer"] {
        request = request.header(name, "x");
    }
    assert_eq!(status_and_text(send(request).await).await, "201 done");
    let poll = &mock.seen.borrow()[1];
    let mut names: Vec<_> = poll.headers.keys().map(http::HeaderName::as_str).collect();
    names.sort_unstable();
    assert_eq!(names, ["accept", "authorization", "host", "x-tenant"]);
    assert!(poll.method == "GET" && poll.headers["authorization"] == "Bearer token");
}

#[tokio::test]
async fn failed_polls_do_not_count_as_attempts() {
    let mut steps =
        vec![accepted("1"), respond(503, &[("retry-after", "7")], ""), Step::Disconnect, Step::Disconnect];
    steps.extend([408, 409, 429, 500, 502, 504].map(|status| respond(status, &[], "")));
    steps.push(final_response());
    let mock = Mock::serve(steps).await;
    let none = Backoff { initial: Duration::ZERO, factor: 1.0, max: Duration::ZERO };
    let response = send(mock.post(SameKey::default().attempts(1).unwrap().backoff(none))).await;
    assert_eq!(status_and_text(response).await, "201 done");
    assert_eq!(mock.waits(), [1, 7, 1, 1, 1, 1, 1, 1, 1, 1]);
}

#[tokio::test]
async fn failed_polls_back_off() {
    let failures = (0..20).map(|_| respond(502, &[], ""));
    let mock = Mock::serve([accepted("1")].into_iter().chain(failures).chain([final_response()])).await;
    assert_eq!(status_and_text(mock.pay().await).await, "201 done");
    assert!(mock.waits().iter().any(|wait| *wait > 4), "{:?}", mock.waits());
}

#[tokio::test]
async fn poll_that_times_out_is_retried() {
    let mock = Mock::serve([accepted("1"), Step::Hang, final_response()]).await;
    let (response, ()) = tokio::join!(mock.pay(), mock.advance_at(2, MINUTE));
    assert_eq!(status_and_text(response).await, "201 done");
}

#[tokio::test]
async fn request_timeout_applies_per_poll() {
    let mock = Mock::serve([accepted("1"), Step::Hang, respond(404, &[], "")]).await;
    send_unfinished(mock.post(SameKey::default()).timeout(SECOND)).await;
    assert_eq!(mock.paths().len(), 3);
}

#[tokio::test]
async fn refused_poll_is_an_error_with_the_key_and_the_status_address() {
    for status in [200, 202, 401, 403, 404] {
        let mock =
            Mock::serve([accepted("1"), accepted("2"), respond(status, &[], ""), final_response()]).await;
        let unknown = send_unfinished(mock.post(SameKey::default())).await;
        assert_eq!(mock.seen.borrow()[0].headers["idempotency-key"], unknown.key());
        assert_eq!(unknown.status_url().as_str(), format!("{}{STATUS}", mock.url));
        assert!(unknown.to_string().contains("refused"), "{status}: {unknown}");
    }
}

#[tokio::test]
async fn request_fails_when_follow_for_expires() {
    let limited = || SameKey::default().follow_for(MINUTE);
    // The next poll would be too late.
    let mock = Mock::serve([accepted("30"), accepted("20"), accepted("15"), final_response()]).await;
    assert!(send_unfinished(mock.post(limited())).await.to_string().contains("follow_for"));
    assert_eq!(mock.waits(), [30, 20]);
    // The limit expires in the middle of a poll.
    let mock = Mock::serve([accepted("50"), Step::Hang]).await;
    let (unknown, ()) = tokio::join!(send_unfinished(mock.post(limited())), mock.advance_at(2, 10 * SECOND));
    assert!(unknown.to_string().contains("follow_for"), "{unknown}");
    // The largest possible values do not overflow.
    let mock = Mock::serve([accepted("1"), accepted("18446744073709551615")]).await;
    send_unfinished(mock.post(SameKey::default().follow_for(Duration::MAX))).await;
}

#[tokio::test]
async fn only_a_202_with_both_addresses_is_followed() {
    let both = [("operation-location", STATUS), ("location", RESULT)];
    for first in [respond(202, &both[..1], ""), respond(202, &both[1..], ""), respond(201, &both, "")] {
        let mock = Mock::serve([first]).await;
        assert!(mock.pay().await.status().is_success());
        assert_eq!(mock.paths(), ["/pay"]);
    }
    let mock = Mock::serve([accepted("1"), accepted("2"), final_response()]).await;
    let switched_off = mock.post(SameKey::default().follow_for(Duration::ZERO));
    let response = send(switched_off).await;
    assert!(!response.headers()["location"].is_sensitive(), "the response must be unmodified");
    assert_eq!(status_and_text(response).await, "202 running 1");
    // A manual GET of the result address returns its 202 without further polling.
    let by_hand = mock.client(SameKey::default(), Policy::default()).get(format!("{}{RESULT}", mock.url));
    assert_eq!(status_and_text(send(by_hand).await).await, "202 running 2");
}

#[tokio::test]
async fn another_origin_is_never_polled() {
    let other = Mock::serve([]).await;
    let there = format!("{}{RESULT}", other.url);
    for (status, result) in [(STATUS, &*there), (STATUS, &there["http:".len()..]), (&*there, RESULT)] {
        let foreign = || respond(202, &[("operation-location", status), ("location", result)], "foreign");
        let mock = Mock::serve([foreign(), accepted("1"), foreign()]).await;
        assert_eq!(status_and_text(mock.pay().await).await, "202 foreign");
        send_unfinished(mock.post(SameKey::default())).await;
        assert!(other.paths().is_empty());
    }
    // An origin reached through a redirect is not polled either.
    let other = Mock::serve([accepted("1")]).await;
    let mock = Mock::serve([respond(307, &[("location", &other.url)], "")]).await;
    assert_eq!(status_and_text(mock.pay().await).await, "202 running 1");
    assert_eq!((mock.paths().len(), other.paths().len()), (1, 1));
}

#[tokio::test]
async fn redirect_target_is_final_only_if_the_operation_has_ended() {
    let mock = Mock::serve([
        accepted("1"),
        respond(302, &[("location", "/login")], ""),
        respond(200, &[], "who are you?"),
        respond(200, &[], r#"{"status":"running"}"#),
        respond(303, &[REPLAYED, ("location", "/receipt")], ""),
        respond(200, &[], "receipt"),
        respond(200, &[], r#"{"status":"succeeded"}"#),
    ])
    .await;
    let response = mock.pay().await;
    assert_eq!(response.url().path(), "/receipt");
    assert_eq!(status_and_text(response).await, "200 receipt");
    assert_eq!(mock.paths(), ["/pay", RESULT, "/login", STATUS, RESULT, "/receipt", STATUS]);
}

#[tokio::test]
async fn operation_addresses_do_not_appear_in_debug_or_errors() {
    let response = Mock::serve([accepted("1"), respond(422, &[REPLAYED], "")]).await.pay().await;
    let shown = format!("{response:?} {:?}", response.error_for_status_ref().err());
    assert!(!shown.contains("s3cret") && shown.contains("/pay"), "{shown}");
    let mock = Mock::serve([accepted("1"), accepted("7200")]).await;
    let unknown = send_unfinished(mock.post(SameKey::default())).await;
    let shown = format!("{unknown:?} {unknown}");
    assert!(!shown.contains("s3cret") && !shown.contains(unknown.key()), "{shown}");
}

#[tokio::test]
async fn redirect_refused_by_reqwest_ends_polling() {
    let mock =
        Mock::serve([accepted("1"), respond(303, &[REPLAYED, ("location", "/own")], ""), final_response()])
            .await;
    let client = mock.client(SameKey::default(), Policy::custom(|attempt| attempt.error("none wanted")));
    send_unfinished(client.post(&mock.url)).await;
}

/// Numbers each request in a header, like a middleware that renews a token. It fails on the second request.
struct Numbering(AtomicU32);

#[async_trait::async_trait]
impl Middleware for Numbering {
    async fn handle(
        &self,
        mut request: reqwest::Request,
        extensions: &mut http::Extensions,
        next: Next<'_>,
    ) -> reqwest_middleware::Result<Response> {
        let nth = self.0.fetch_add(1, Ordering::SeqCst);
        if nth == 1 {
            return Err(anyhow::anyhow!("no token now").into());
        }
        request.headers_mut().insert("x-nth", nth.into());
        next.run(request, extensions).await
    }
}

#[tokio::test]
async fn inner_middleware_sees_each_poll_and_may_fail() {
    let mock = Mock::serve([accepted("1"), final_response()]).await;
    let client = ClientBuilder::from_client(mock.client(SameKey::default(), Policy::default()));
    let client = client.with(Numbering(AtomicU32::new(0))).build();
    assert_eq!(status_and_text(send(client.post(&mock.url)).await).await, "201 done");
    assert_eq!(mock.seen.borrow()[1].headers["x-nth"], "2");
}
