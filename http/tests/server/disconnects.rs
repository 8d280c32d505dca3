//! Tests of client disconnects, shutdown, panics and overload: an effect happens once, and its response is stored.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use crate::common::*;
use bytes::Bytes;
use einmal::__private::complete_step;
use einmal::claim::Phase;
use einmal::operator::{Actor, Decided, Operator};
use einmal::{DedupKey, DedupStore, MessageId, Scope, Step, Steps};
use einmal_http::{Body, Execution, OnAbandon};
use einmal_services::wait::until_yielding;
use einmal_test_support::worker::Journal;
use einmal_testkit::{Fault, ManualClock, Method};
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tower::{Layer, ServiceExt};

fn key(id: &str) -> DedupKey {
    DedupKey::new(Scope::new("http:").unwrap(), MessageId::new(id).unwrap())
}

/// How long a test waits for the server to reach a state.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How a client disconnects while its handler is running.
#[derive(Clone, Copy, Debug)]
enum Disconnect {
    Reset,
    HalfClose,
}

/// Sends a request, waits for its handler to start, and then disconnects.
async fn disconnect(server: SocketAddr, how: Disconnect, work: &GatedHandler) -> TcpStream {
    let runs = *work.started.borrow() + 1;
    let mut stream = TcpStream::connect(server).await.unwrap();
    let request = "POST /pay HTTP/1.1\r\nhost: test\r\nidempotency-key: k1\r\ncontent-length: 3\r\n\r\n100";
    stream.write_all(request.as_bytes()).await.unwrap();
    work.wait_started(runs).await;
    match how {
        Disconnect::Reset => {
            stream.set_zero_linger().unwrap();
            drop(stream);
            TcpStream::connect(server).await.unwrap()
        }
        Disconnect::HalfClose => {
            stream.shutdown().await.unwrap();
            // The server closes a half-closed connection without responding.
            let mut nothing = Vec::new();
            let _ = stream.read_to_end(&mut nothing).await;
            assert!(nothing.is_empty(), "{nothing:?}");
            stream
        }
    }
}

#[tokio::test]
async fn client_disconnect_does_not_cancel_the_handler() {
    for how in [Disconnect::Reset, Disconnect::HalfClose] {
        let (clock, work) = (ManualClock::new(), GatedHandler::default());
        let layer = layer(&clock, &store(&clock)).build().unwrap();
        let server = serve_payments(layer.clone(), &work).await;
        let _connection = disconnect(server, how, &work).await;
        assert_eq!(fetch(server, post("/pay", "k1", "100")).await.code(), "in-progress", "{how:?}");
        work.release(10);
        assert_eq!(layer.drain(Duration::from_secs(1)).await, 0);
        assert_eq!(work.effects(), 1, "{how:?}");
    }
}

#[tokio::test]
async fn retry_after_a_disconnect_gets_the_first_response() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let server = serve_payments(layer(&clock, &store(&clock)).build().unwrap(), &work).await;
    let _connection = disconnect(server, Disconnect::HalfClose, &work).await;
    work.release(10);
    let retry = retry_while_in_progress(async || fetch(server, post("/pay", "k1", "100")).await).await;
    assert_eq!((&retry.body[..], retry.is_replayed(), work.effects()), (&b"effect 1"[..], true, 1));
}

#[tokio::test]
async fn inline_disconnect_drops_the_handler_and_keeps_the_claim_until_the_lease_expires() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let store = store(&clock);
    let inline = layer(&clock, &store).execution(Execution::Inline(OnAbandon::KeepUntilLease));
    let server = serve_payments(inline.build().unwrap(), &work).await;
    let _connection = disconnect(server, Disconnect::HalfClose, &work).await;
    work.release(10);
    assert_eq!(fetch(server, post("/pay", "k1", "100")).await.code(), "in-progress");
    clock.advance(Duration::from_secs(30));
    let retry = fetch(server, post("/pay", "k1", "100")).await;
    assert_eq!((&retry.body[..], retry.is_replayed()), (&b"effect 1"[..], false));
}

#[tokio::test]
async fn inline_disconnect_releases_the_claim_if_configured() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let store = store(&clock);
    let inline = layer(&clock, &store).execution(Execution::Inline(OnAbandon::Release));
    let server = serve_payments(inline.build().unwrap(), &work).await;
    let _connection = disconnect(server, Disconnect::HalfClose, &work).await;
    let inner = store.inner().clone();
    until_yielding("the claim is released", TIMEOUT, async || {
        matches!(inner.get(&key("k1")).await.unwrap().unwrap().phase, Phase::Released { .. })
    })
    .await;
    work.release(10);
    assert_eq!(&fetch(server, post("/pay", "k1", "100")).await.body[..], b"effect 1");
}

#[tokio::test]
async fn abandoned_call_gets_500_after_the_lifetime_of_its_key_until_an_operator_completes_it() {
    // The first record outlives the doubt, and the second has expired when the operator acts.
    for idle in [Duration::ZERO, Duration::from_hours(48)] {
        let (clock, calls) = (ManualClock::new(), Journal::default());
        let store = store(&clock);
        let inline = layer(&clock, &store).execution(Execution::Inline(OnAbandon::Release));
        let shared = calls.clone();
        let pay = tower::service_fn(move |request: Request<Body<Full<Bytes>>>| {
            let (steps, calls) = (request.extensions().get::<Steps>().unwrap().clone(), shared.clone());
            async move {
                let charge = async |step: Step| {
                    calls.append(step.key());
                    std::future::pending::<std::io::Result<String>>().await
                };
                let charge = steps.run("charge", charge).await.unwrap_or_default();
                Ok::<_, Infallible>(Response::new(Full::new(Bytes::from(charge))))
            }
        });
        let inline = inline.retention(Duration::from_hours(24));
        let service = inline.key_lifetime(Duration::from_hours(1)).build().unwrap().layer(pay);
        let send = || {
            let request = Request::post("/pay").header("idempotency-key", "k1");
            service.clone().oneshot(request.body(Full::new(Bytes::new())).unwrap())
        };
        tokio::select! {
            _ = send() => panic!("the call never returns"),
            () = calls.wait_len(1) => {}
        }
        until_yielding("the claim is released", TIMEOUT, async || {
            matches!(store.inner().get(&key("k1")).await.unwrap().unwrap().phase, Phase::Released { .. })
        })
        .await;
        clock.advance(Duration::from_hours(2));
        for _ in 0..2 {
            assert_eq!(send().await.unwrap().status(), StatusCode::INTERNAL_SERVER_ERROR);
        }
        clock.advance(idle);
        let (operator, actor) = (Operator::new(store.inner().clone()), Actor::new("ada", "it was charged"));
        let decided = complete_step(&operator, &key("k1"), "charge", "\"ch_1\"", &actor).await;
        assert_eq!(decided.unwrap(), Decided::Done);
        assert_eq!((send().await.unwrap().status(), calls.lines().len()), (StatusCode::OK, 1));
    }
}

#[tokio::test]
async fn truncated_upload_claims_nothing() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let store = store(&clock);
    let server = serve_payments(layer(&clock, &store).build().unwrap(), &work).await;
    work.release(3);
    for body in ["content-length: 100\r\n\r\nhalf of it", "transfer-encoding: chunked\r\n\r\n4\r\nhalf\r\n"] {
        let mut stream = TcpStream::connect(server).await.unwrap();
        let head = format!("POST /pay HTTP/1.1\r\nhost: test\r\nidempotency-key: k1\r\n{body}");
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        // The read ends when the server has finished with the request.
        let _ = stream.read_to_end(&mut Vec::new()).await;
        assert_eq!(store.faults().calls(Method::ClaimMany), 0);
    }
    assert_eq!(&fetch(server, post("/pay", "k1", "another body")).await.body[..], b"effect 1");
}

#[tokio::test]
async fn oversized_request_claims_nothing() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let store = store(&clock);
    let server = serve_payments(layer(&clock, &store).max_request_body(10).build().unwrap(), &work).await;
    let reply = fetch(server, post("/pay", "k1", "12345678901")).await;
    assert_eq!((reply.status, reply.code().as_str()), (StatusCode::PAYLOAD_TOO_LARGE, "body-too-long"));
    assert_eq!((store.faults().calls(Method::ClaimMany), *work.started.borrow()), (0, 0));
    work.release(1);
    assert_eq!(fetch(server, post("/pay", "k1", "1234567890")).await.status, StatusCode::CREATED);
}

#[tokio::test]
async fn panic_gives_500_and_releases_the_claim() {
    for execution in [Execution::Detached, Execution::Inline(OnAbandon::default())] {
        let (clock, work) = (ManualClock::new(), GatedHandler::default());
        let store = store(&clock);
        let server = serve_payments(layer(&clock, &store).execution(execution).build().unwrap(), &work).await;
        for _ in 0..3 {
            let reply = fetch(server, post("/pay", "k1", "panic")).await;
            assert_eq!(
                (reply.status, reply.code().as_str()),
                (StatusCode::INTERNAL_SERVER_ERROR, "handler-panicked")
            );
        }
        let record = store.inner().get(&key("k1")).await.unwrap().unwrap();
        assert!(matches!(record.phase, Phase::Released { .. }), "{execution:?}");
    }
}

#[tokio::test]
async fn drain_waits_for_handlers_of_disconnected_clients() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let store = store(&clock);
    let layer = layer(&clock, &store).build().unwrap();
    let server = serve_payments(layer.clone(), &work).await;
    let _connection = disconnect(server, Disconnect::HalfClose, &work).await;
    let mut drain = std::pin::pin!(layer.drain(Duration::from_secs(60)));
    assert!(futures_util::poll!(drain.as_mut()).is_pending());
    let refused = fetch(server, post("/pay", "k2", "100")).await;
    assert_eq!((refused.status, refused.code().as_str()), (StatusCode::SERVICE_UNAVAILABLE, "draining"));
    assert_eq!(refused.header("retry-after"), Some("1"));
    assert!(store.inner().get(&key("k2")).await.unwrap().is_none());
    // The lease is still renewed during the drain.
    let renewals = store.faults().calls(Method::SettleMany);
    clock.advance(Duration::from_secs(12));
    until_yielding("the lease is renewed", TIMEOUT, async || {
        store.faults().calls(Method::SettleMany) > renewals
    })
    .await;
    work.release(1);
    assert_eq!(drain.await, 0);
    let record = store.inner().get(&key("k1")).await.unwrap().unwrap();
    assert!(matches!(record.phase, Phase::Completed(_)));
}

#[tokio::test]
async fn drain_returns_the_number_of_running_handlers_at_its_timeout() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let store = store(&clock);
    let layer = layer(&clock, &store).build().unwrap();
    let server = serve_payments(layer.clone(), &work).await;
    let _connection = disconnect(server, Disconnect::HalfClose, &work).await;
    let mut drain = std::pin::pin!(layer.drain(Duration::from_secs(1)));
    assert!(futures_util::poll!(drain.as_mut()).is_pending());
    clock.advance(Duration::from_secs(1));
    assert_eq!(drain.await, 1);
    assert!(store.inner().get(&key("k1")).await.unwrap().unwrap().is_live(einmal::Clock::wall(&clock)));
}

#[tokio::test]
async fn max_running_refuses_new_requests_but_still_replays() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let store = store(&clock);
    let server = serve_payments(layer(&clock, &store).max_running(1).build().unwrap(), &work).await;
    work.release(1);
    assert_eq!(&fetch(server, post("/pay", "old", "100")).await.body[..], b"effect 1");
    let running = send(server, post("/pay", "k1", "100"));
    work.wait_started(2).await;
    for _ in 0..2 {
        assert_eq!(fetch(server, post("/pay", "k2", "100")).await.code(), "busy");
        assert!(
            store.inner().get(&key("k2")).await.unwrap().is_none(),
            "a refused request must leave no record"
        );
    }
    assert_eq!(fetch(server, post("/pay", "k1", "100")).await.code(), "in-progress");
    assert!(fetch(server, post("/pay", "old", "100")).await.is_replayed());
    work.release(2);
    assert_eq!(&running.await.unwrap().body[..], b"effect 2");
    assert_eq!(&fetch(server, post("/pay", "k2", "100")).await.body[..], b"effect 3");
}

/// Each claim holds its request in memory while the store hangs, and its client can disconnect and send another.
#[tokio::test]
async fn claims_in_flight_are_limited_while_the_store_hangs() {
    let clock = ManualClock::new();
    let store = store(&clock);
    (1..=2000).for_each(|claim| store.faults().at(Method::ClaimMany, claim, Fault::HangBefore));
    let handler = tower::service_fn(|_: Request<Body<Full<Bytes>>>| {
        std::future::ready(Ok::<_, Infallible>(Response::new(Full::new(Bytes::new()))))
    });
    let service = layer(&clock, &store).build().unwrap().layer(handler);
    for key in 0..2000 {
        let mut response = service.clone().oneshot(post("/pay", &format!("k{key}"), "100"));
        assert!(futures_util::poll!(&mut response).is_pending());
        tokio::task::yield_now().await;
    }
    assert_eq!(store.faults().calls(Method::ClaimMany), 1024);
    store.faults().clear();
    let late = service.oneshot(post("/pay", "late", "100")).await.unwrap();
    assert_eq!(late.status(), StatusCode::OK, "the claim permits must be released");
}
