//! Tests of the `Off`, `Observe` and `Enforce` modes, and of the layer's behaviour when the store fails.

use std::net::SocketAddr;

use crate::common::*;
use einmal::{Mode, ModeSwitch};
use einmal_http::{IdempotencyLayer, OnStoreError};
use einmal_testkit::{Fault, ManualClock, Method};
use http::{Request, StatusCode};
use http_body_util::Full;

/// Serves payments with a handler that never blocks.
async fn serve_unblocked_payments(layer: IdempotencyLayer, work: &GatedHandler) -> SocketAddr {
    work.release(100);
    serve_payments(layer, work).await
}

#[tokio::test]
async fn route_can_switch_from_off_to_observe_to_enforce() {
    let (clock, work, mode) = (ManualClock::new(), GatedHandler::default(), ModeSwitch::new(Mode::Off));
    let store = store(&clock);
    let layer = layer(&clock, &store).mode(mode.clone()).max_request_body(5).build().unwrap();
    let server = serve_unblocked_payments(layer.clone(), &work).await;
    for _ in 0..2 {
        assert!(!fetch(server, post("/pay", "k1", "100")).await.is_replayed());
    }
    assert_eq!((work.effects(), store.faults().calls(Method::ClaimMany)), (2, 0));

    mode.set(Mode::Observe);
    for (effect, (key, body)) in
        [("k1", "100"), ("k1", "100"), ("k1", "101"), ("", "100"), ("k9", "too long")].iter().enumerate()
    {
        let reply = fetch(server, post("/pay", key, *body)).await;
        assert_eq!((reply.status, reply.is_replayed()), (StatusCode::CREATED, false));
        assert_eq!(
            reply.body,
            format!("effect {}", effect + 3),
            "requests that `Enforce` would refuse must run too"
        );
        assert_eq!(
            reply.header("x-length"),
            Some(&*body.len().to_string()),
            "the handler must get the whole body"
        );
    }
    let without = Request::post("/pay").header("host", "test").body(Full::default()).unwrap();
    assert_eq!(fetch(server, without).await.status, StatusCode::CREATED);
    let seen = layer.observed();
    assert_eq!((seen.would_run, seen.would_duplicate, seen.would_conflict, seen.would_reject), (1, 1, 1, 2));

    mode.set(Mode::Enforce);
    let reply = fetch(server, post("/pay", "k1", "100")).await;
    assert_eq!(
        (&reply.body[..], reply.is_replayed()),
        (&b"effect 3"[..], true),
        "the response stored in `Observe` must be replayed"
    );
    assert_eq!(fetch(server, post("/pay", "k1", "101")).await.code(), "key-reused");
}

#[tokio::test]
async fn observe_mode_ignores_max_running() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let observed = layer(&clock, &store(&clock)).mode(Mode::Observe).max_running(1).build().unwrap();
    let server = serve_payments(observed, &work).await;
    let duplicates = [send(server, post("/pay", "k1", "100")), send(server, post("/pay", "k1", "100"))];
    work.wait_started(2).await;
    work.release(2);
    for duplicate in duplicates {
        assert_eq!(duplicate.await.unwrap().status, StatusCode::CREATED);
    }
}

#[tokio::test]
async fn store_outage_gives_503_and_runs_no_handler() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let store = store(&clock);
    let server = serve_unblocked_payments(layer(&clock, &store).build().unwrap(), &work).await;
    store.faults().down(true);
    let reply = fetch(server, post("/pay", "k1", "100")).await;
    assert_eq!((reply.status, reply.code().as_str()), (StatusCode::SERVICE_UNAVAILABLE, "store-unavailable"));
    assert_eq!((reply.header("retry-after"), work.effects()), (Some("1"), 0));
    store.faults().down(false);
    assert_eq!(&fetch(server, post("/pay", "k1", "100")).await.body[..], b"effect 1");
}

#[tokio::test]
async fn store_outage_runs_handlers_with_on_store_error_run() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let store = store(&clock);
    let fail_open = layer(&clock, &store).on_store_error(OnStoreError::Run);
    let server = serve_unblocked_payments(fail_open.build().unwrap(), &work).await;
    store.faults().down(true);
    for effect in 1..=2 {
        assert_eq!(fetch(server, post("/pay", "k1", "100")).await.body, format!("effect {effect}"));
    }
    store.faults().down(false);
    assert_eq!(&fetch(server, post("/pay", "k1", "100")).await.body[..], b"effect 3");
    assert!(fetch(server, post("/pay", "k1", "100")).await.is_replayed());
}

#[tokio::test]
async fn max_running_also_applies_during_a_store_outage() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let store = store(&clock);
    let fail_open = layer(&clock, &store).on_store_error(OnStoreError::Run).max_running(1);
    let server = serve_payments(fail_open.build().unwrap(), &work).await;
    store.faults().down(true);
    let first = send(server, post("/pay", "k1", "100"));
    work.wait_started(1).await;
    assert_eq!(fetch(server, post("/pay", "k2", "100")).await.code(), "busy");
    work.release(1);
    assert_eq!(first.await.unwrap().status, StatusCode::CREATED);
}

#[tokio::test]
async fn failed_claim_or_outcome_call_does_not_duplicate_the_effect() {
    for method in [Method::ClaimMany, Method::SettleMany] {
        for fault in Fault::ERRORS {
            let (clock, work) = (ManualClock::new(), GatedHandler::default());
            let store = store(&clock);
            let server = serve_unblocked_payments(layer(&clock, &store).build().unwrap(), &work).await;
            store.faults().at(method, 1, fault);
            let first = send(server, post("/pay", "k1", "100"));
            // The write of the outcome is retried after a backoff.
            assert_eq!(
                &advance_clock_until_done(&clock, first).await.body[..],
                b"effect 1",
                "{method:?} {fault:?}"
            );
            assert!(fetch(server, post("/pay", "k1", "100")).await.is_replayed());
            assert_eq!(work.effects(), 1);
        }
    }
}

#[tokio::test]
async fn response_is_sent_even_if_it_cannot_be_stored() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let store = store(&clock);
    let server = serve_unblocked_payments(layer(&clock, &store).build().unwrap(), &work).await;
    store.faults().settles_down(true);
    let first = send(server, post("/pay", "k1", "100"));
    assert_eq!(&advance_clock_until_done(&clock, first).await.body[..], b"effect 1");
}

#[tokio::test]
async fn full_scope_refuses_new_keys_without_affecting_other_scopes() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let config = einmal::MemoryConfig { max_keys_per_scope: 2, ..einmal::MemoryConfig::default() };
    let store = einmal::MemoryStore::new(config, clock.shared());
    let scoped = IdempotencyLayer::builder(store).clock(clock.shared()).scope(|request| {
        let caller = request.uri.query().unwrap_or_default().to_owned();
        async move { Ok(caller) }
    });
    let server = serve_unblocked_payments(scoped.build().unwrap(), &work).await;
    for key in ["k1", "k2"] {
        assert_eq!(fetch(server, post("/pay?one", key, "100")).await.status, StatusCode::CREATED);
    }
    for key in 3..50 {
        let reply = fetch(server, post("/pay?one", &format!("k{key}"), "100")).await;
        assert_eq!((reply.status, reply.code().as_str()), (StatusCode::SERVICE_UNAVAILABLE, "full"));
    }
    assert!(fetch(server, post("/pay?one", "k1", "100")).await.is_replayed());
    assert_eq!(
        fetch(server, post("/pay?two", "k3", "100")).await.status,
        StatusCode::CREATED,
        "other scopes must be unaffected"
    );
    assert_eq!(work.effects(), 3);
}
