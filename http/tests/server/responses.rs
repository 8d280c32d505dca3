//! Tests of many kinds of response: stored ones are replayed byte for byte, and others release their key.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::common::*;
use axum::Router;
use axum::body::Body;
use axum::routing::post as on_post;
use bytes::Bytes;
use einmal_http::{DoNotKeep, IdempotencyLayerBuilder, ResponsePolicy};
use einmal_test_support::logs::Logs;
use einmal_testkit::ManualClock;
use futures_util::{StreamExt, stream};
use http::header::{self, HeaderMap, HeaderName};
use http::{Response, StatusCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

type MakeResponse = Arc<dyn Fn() -> Response<Body> + Send + Sync>;

/// Serves the responses built by `make`, and counts the handler's runs.
async fn serve_responses(
    layer: IdempotencyLayerBuilder,
    make: impl Fn() -> Response<Body> + Send + Sync + 'static,
) -> (SocketAddr, Arc<AtomicUsize>) {
    let (runs, make): (Arc<AtomicUsize>, MakeResponse) = (Arc::default(), Arc::new(make));
    let count = runs.clone();
    let handler = on_post(move || {
        count.fetch_add(1, Ordering::SeqCst);
        let response = make();
        async move { response }
    });
    (serve(Router::new().route("/", handler).layer(layer.build().unwrap())).await, runs)
}

fn response(status: u16, headers: &[(HeaderName, &[u8])], body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    *response.status_mut() = StatusCode::from_u16(status).unwrap();
    for (name, value) in headers {
        response.headers_mut().append(name, http::HeaderValue::from_bytes(value).unwrap());
    }
    response
}

/// Returns a chunked body, whose length is unknown until it ends.
fn streamed(pieces: &[&'static [u8]]) -> Body {
    let pieces: Vec<_> =
        pieces.iter().map(|piece| Ok::<_, std::io::Error>(Bytes::from_static(piece))).collect();
    Body::from_stream(stream::iter(pieces))
}

/// Returns the headers that must be equal in a response and its replay.
fn replayable(headers: &HeaderMap) -> Vec<(HeaderName, Vec<u8>)> {
    let never =
        ["date", "set-cookie", "transfer-encoding", "content-length", "x-request-id", "idempotent-replayed"];
    let headers = headers.iter().filter(|(name, _)| !never.contains(&name.as_str()));
    headers.map(|(name, value)| (name.clone(), value.as_bytes().to_vec())).collect()
}

#[tokio::test]
async fn every_kind_of_response_is_replayed_byte_for_byte() {
    let every_byte: Vec<u8> = (0..=255).collect();
    let long = vec![b'x'; 200 * 1024];
    let mut shapes: Vec<MakeResponse> = Vec::new();
    let mut shape = |make: Box<dyn Fn() -> Response<Body> + Send + Sync>| shapes.push(Arc::from(make));
    for status in
        [200, 201, 202, 203, 204, 205, 206, 301, 302, 303, 304, 307, 308, 400, 402, 404, 405, 410, 415, 422]
    {
        let body = if matches!(status, 204 | 205 | 304) { "" } else { "body" };
        shape(Box::new(move || response(status, &[(header::LOCATION, b"/there?a=1#b")], body)));
    }
    for body in [every_byte, long, b"\r\n\r\n0\r\n\r\n".to_vec(), vec![0], "ö€😀".into(), Vec::new()] {
        let content_type = (header::CONTENT_TYPE, &b"application/octet-stream"[..]);
        shape(Box::new(move || response(200, std::slice::from_ref(&content_type), body.clone())));
    }
    shape(Box::new(|| response(200, &[], streamed(&[b"one ", b"", b"two"]))));
    shape(Box::new(|| response(200, &[], streamed(&[]))));
    shape(Box::new(|| {
        let links = [
            (header::LINK, &b"<a>"[..]),
            (header::VARY, b"accept"),
            (header::LINK, b"<b>"),
            (header::LINK, b"<a>"),
        ];
        response(200, &links, "many values")
    }));
    shape(Box::new(|| {
        response(200, &[(header::CONTENT_DISPOSITION, b"attachment; filename=\"\xfcber\"")], "latin 1")
    }));
    shape(Box::new(|| {
        response(
            200,
            &[(header::CONTENT_ENCODING, b"gzip"), (header::ETAG, b"W/\"1\"")],
            &b"\x1f\x8b\x08"[..],
        )
    }));
    shape(Box::new(|| {
        response(201, &[(header::SET_COOKIE, b"session=1"), (header::CONTENT_LANGUAGE, b"")], "cookie")
    }));
    shape(Box::new(|| response(299, &[(HeaderName::from_static("x-request-id"), b"7")], "custom status")));
    assert!(shapes.len() >= 30, "{}", shapes.len());

    let clock = ManualClock::new();
    for (number, make) in shapes.into_iter().enumerate() {
        let (server, runs) = serve_responses(layer(&clock, &store(&clock)), move || make()).await;
        let first = fetch(server, post("/", "k1", "100")).await;
        let again = fetch(server, post("/", "k1", "100")).await;
        assert_eq!((first.status, &first.body), (again.status, &again.body), "{number}");
        assert_eq!(replayable(&first.headers), replayable(&again.headers), "{number}");
        assert_eq!((first.is_replayed(), again.is_replayed()), (false, true), "{number}");
        assert!(again.headers.get("set-cookie").is_none() && again.headers.get("x-request-id").is_none());
        assert_eq!(runs.load(Ordering::SeqCst), 1, "{number}");
    }
}

#[tokio::test]
async fn response_that_is_not_stored_releases_the_claim() {
    let clock = ManualClock::new();
    let runs_after_two_requests = async |policy: ResponsePolicy, make: fn() -> Response<Body>| {
        let (server, runs) = serve_responses(layer(&clock, &store(&clock)).responses(policy), make).await;
        let first = fetch(server, post("/", "k1", "100")).await;
        let again = fetch(server, post("/", "k1", "100")).await;
        assert_eq!((first.status, first.body), (again.status, again.body));
        assert_eq!(again.headers.contains_key("idempotent-replayed"), runs.load(Ordering::SeqCst) == 1);
        runs.load(Ordering::SeqCst)
    };
    let failing = || response(500, &[], "no");
    assert_eq!(runs_after_two_requests(ResponsePolicy::Deterministic, failing).await, 2);
    assert_eq!(runs_after_two_requests(ResponsePolicy::Everything, failing).await, 1);
    assert_eq!(runs_after_two_requests(ResponsePolicy::Stripe, failing).await, 1);
    assert_eq!(runs_after_two_requests(ResponsePolicy::SuccessOnly, || response(404, &[], "no")).await, 2);
    let opts_out = || {
        let (mut parts, body) = response(200, &[], "not this one").into_parts();
        parts.extensions.insert(DoNotKeep);
        Response::from_parts(parts, body)
    };
    assert_eq!(runs_after_two_requests(ResponsePolicy::Everything, opts_out).await, 2);
}

/// A handler that panics may have had its effect, just like one that returns 500.
#[tokio::test]
async fn panic_is_stored_if_the_policy_stores_a_500() {
    let clock = ManualClock::new();
    let policies = [
        (ResponsePolicy::Deterministic, 2),
        (ResponsePolicy::Everything, 1),
        (ResponsePolicy::Stripe, 1),
        (ResponsePolicy::custom(|response| response.status != 500), 2),
    ];
    for (policy, expected) in policies {
        let layer = layer(&clock, &store(&clock)).responses(policy.clone());
        let (server, runs) = serve_responses(layer, || panic!("deliberate handler panic")).await;
        let [first, again] = [(); 2].map(|()| fetch(server, post("/", "k1", "100")));
        let (first, again) = (first.await, again.await);
        assert_eq!((first.status.as_u16(), first.code().as_str()), (500, "handler-panicked"), "{policy:?}");
        assert_eq!((again.status, &again.body), (first.status, &first.body), "{policy:?}");
        assert_eq!(
            (again.is_replayed(), runs.load(Ordering::SeqCst)),
            (expected == 1, expected),
            "{policy:?}"
        );
    }
}

#[tokio::test]
async fn oversized_response_is_delivered_and_duplicates_get_410() {
    let clock = ManualClock::new();
    let long = || response(201, &[], streamed(&[b"0123456789", b"0123456789"]));
    let whole = || response(201, &[], "01234567890123456789");
    for make in [long as fn() -> Response<Body>, whole] {
        let (server, runs) = serve_responses(layer(&clock, &store(&clock)).max_response_body(19), make).await;
        let first = fetch(server, post("/", "k1", "100")).await;
        assert_eq!((first.status, &first.body[..]), (StatusCode::CREATED, &b"01234567890123456789"[..]));
        let again = fetch(server, post("/", "k1", "100")).await;
        assert_eq!((again.status, again.code().as_str()), (StatusCode::GONE, "response-not-kept"));
        assert!(String::from_utf8_lossy(&again.body).contains("status 201"));
        assert_eq!(runs.load(Ordering::SeqCst), 1);
    }
}

#[tokio::test]
async fn oversized_response_is_logged_once_with_its_key_and_the_setting() {
    let logs = Logs::warnings();
    let clock = ManualClock::new();
    let layer = layer(&clock, &store(&clock)).max_response_body(17);
    let (server, _) = serve_responses(layer, || response(201, &[], "01234567890123456789")).await;
    for key in ["oversized-1", "oversized-2"] {
        assert_eq!(fetch(server, post("/", key, "100")).await.status, StatusCode::CREATED);
    }
    let lines = logs.lines(&["max_response_body=17", "a retry will get 410"]);
    assert!(matches!(&lines[..], [line] if line.contains("oversized-1")), "{lines:?}");
}

#[tokio::test]
async fn event_stream_is_not_buffered() {
    let clock = ManualClock::new();
    let events = || {
        let endless = stream::iter([Ok::<_, std::io::Error>(Bytes::from_static(b"data: 1\n\n"))])
            .chain(stream::pending());
        response(
            200,
            &[(header::CONTENT_TYPE, b"text/event-stream; charset=utf-8")],
            Body::from_stream(endless),
        )
    };
    let (server, runs) = serve_responses(layer(&clock, &store(&clock)), events).await;
    let _open = read_until(server, b"data: 1", || ()).await;
    assert_eq!(fetch(server, post("/", "k1", "100")).await.code(), "response-not-kept");
    assert_eq!(runs.load(Ordering::SeqCst), 1);
}

/// Without the time limit, an endless body would hold its claim, its permit and its client forever.
#[tokio::test]
async fn endless_response_is_streamed_after_max_response_time() {
    let clock = ManualClock::new();
    let endless = || {
        let first = stream::iter([Ok::<_, std::io::Error>(Bytes::from_static(b"the first part"))]);
        response(200, &[], Body::from_stream(first.chain(stream::pending())))
    };
    let limited = layer(&clock, &store(&clock)).max_response_time(Duration::from_secs(5));
    let (server, runs) = serve_responses(limited, endless).await;
    let _open = read_until(server, b"the first part", || {
        clock.advance_to_next();
    })
    .await;
    assert_eq!(fetch(server, post("/", "k1", "100")).await.code(), "response-not-kept");
    assert_eq!(runs.load(Ordering::SeqCst), 1);
}

/// Sends a request and reads the response until it contains `part`. Calls `meanwhile` whenever there is nothing to
/// read.
async fn read_until(server: SocketAddr, part: &[u8], meanwhile: impl Fn()) -> TcpStream {
    let mut connection = TcpStream::connect(server).await.unwrap();
    let request = b"POST / HTTP/1.1\r\nhost: test\r\nidempotency-key: k1\r\ncontent-length: 3\r\n\r\n100";
    connection.write_all(request).await.unwrap();
    let mut read = Vec::new();
    while !read.windows(part.len()).any(|window| window == part) {
        tokio::select! {
            biased;
            count = connection.read_buf(&mut read) => assert_ne!(count.unwrap(), 0),
            () = tokio::task::yield_now() => meanwhile(),
        }
    }
    connection
}

#[tokio::test]
async fn failing_response_body_gives_500_and_the_request_does_not_run_again() {
    let clock = ManualClock::new();
    let broken = || {
        let pieces = [Ok(Bytes::from_static(b"half")), Err(std::io::Error::other("secret"))];
        response(200, &[], Body::from_stream(stream::iter(pieces)))
    };
    let panics = || {
        let pieces = (0..2).map(|piece| match piece {
            0 => Ok::<_, std::io::Error>(Bytes::from_static(b"half")),
            _ => panic!("secret"),
        });
        response(200, &[], Body::from_stream(stream::iter(pieces)))
    };
    for make in [broken as fn() -> Response<Body>, panics] {
        let (server, runs) = serve_responses(layer(&clock, &store(&clock)), make).await;
        let reply = fetch(server, post("/", "k1", "100")).await;
        assert_eq!(
            (reply.status, reply.code().as_str()),
            (StatusCode::INTERNAL_SERVER_ERROR, "response-broken")
        );
        assert!(!String::from_utf8_lossy(&reply.body).contains("secret"));
        assert_eq!(fetch(server, post("/", "k1", "100")).await.code(), "response-not-kept");
        assert_eq!(runs.load(Ordering::SeqCst), 1);
    }
}

#[tokio::test]
async fn problem_has_a_type_if_a_base_is_set() {
    let clock = ManualClock::new();
    let typed = layer(&clock, &store(&clock)).problem_type_base("https://example.com/problems/");
    let (server, _) = serve_responses(typed, || response(200, &[], "")).await;
    let reply = fetch(server, post("/", "", "100")).await;
    let problem: serde_json::Value = serde_json::from_slice(&reply.body).unwrap();
    assert_eq!(problem["type"], "https://example.com/problems/key-invalid");
}
