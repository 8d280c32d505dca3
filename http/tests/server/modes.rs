//! A roll-out in stages, and a store that fails.

use std::net::SocketAddr;

use crate::common::*;
use einmal::{Mode, ModeSwitch};
use einmal_http::{IdempotencyLayer, OnStoreError};
use einmal_testkit::{Fault, ManualClock, Method};
use http::{Request, StatusCode};
use http_body_util::Full;

/// One whose work is never held up.
async fn counting(layer: IdempotencyLayer, work: &Work) -> SocketAddr {
    work.let_go(100);
    serve_payments(layer, work).await
}

#[tokio::test]
async fn a_route_is_observed_and_then_enforced() {
    let (clock, work, mode) = (ManualClock::new(), Work::default(), ModeSwitch::new(Mode::Off));
    let store = store(&clock);
    let layer = layer(&clock, &store).mode(mode.clone()).max_request_body(5).build().unwrap();
    let server = counting(layer.clone(), &work).await;
    for _ in 0..2 {
        assert!(!ask(server, post("/pay", "k1", "100")).await.is_replayed());
    }
    assert_eq!((work.effects(), store.faults().calls(Method::ClaimMany)), (2, 0));

    mode.set(Mode::Observe);
    for (effect, (key, body)) in
        [("k1", "100"), ("k1", "100"), ("k1", "101"), ("", "100"), ("k9", "too long")].iter().enumerate()
    {
        let reply = ask(server, post("/pay", key, *body)).await;
        assert_eq!((reply.status, reply.is_replayed()), (StatusCode::CREATED, false));
        assert_eq!(reply.body, format!("effect {}", effect + 3), "also of what would be refused");
        assert_eq!(reply.header("x-length"), Some(&*body.len().to_string()), "whole");
    }
    let without = Request::post("/pay").header("host", "test").body(Full::default()).unwrap();
    assert_eq!(ask(server, without).await.status, StatusCode::CREATED);
    let seen = layer.observed();
    assert_eq!((seen.would_run, seen.would_duplicate, seen.would_conflict, seen.would_reject), (1, 1, 1, 2));

    mode.set(Mode::Enforce);
    let reply = ask(server, post("/pay", "k1", "100")).await;
    assert_eq!((&reply.body[..], reply.is_replayed()), (&b"effect 3"[..], true), "what was observed first");
    assert_eq!(ask(server, post("/pay", "k1", "101")).await.code(), "key-reused");
}

#[tokio::test]
async fn in_observe_no_bound_keeps_a_request_from_its_handler() {
    let (clock, work) = (ManualClock::new(), Work::default());
    let observed = layer(&clock, &store(&clock)).mode(Mode::Observe).max_running(1).build().unwrap();
    let server = serve_payments(observed, &work).await;
    let copies = [send(server, post("/pay", "k1", "100")), send(server, post("/pay", "k1", "100"))];
    work.wait_began(2).await;
    work.let_go(2);
    for copy in copies {
        assert_eq!(copy.await.unwrap().status, StatusCode::CREATED);
    }
}

#[tokio::test]
async fn while_the_store_is_down_nothing_runs() {
    let (clock, work) = (ManualClock::new(), Work::default());
    let store = store(&clock);
    let server = counting(layer(&clock, &store).build().unwrap(), &work).await;
    store.faults().down(true);
    let reply = ask(server, post("/pay", "k1", "100")).await;
    assert_eq!((reply.status, reply.code().as_str()), (StatusCode::SERVICE_UNAVAILABLE, "store-unavailable"));
    assert_eq!((reply.header("retry-after"), work.effects()), (Some("1"), 0));
    store.faults().down(false);
    assert_eq!(&ask(server, post("/pay", "k1", "100")).await.body[..], b"effect 1");
}

#[tokio::test]
async fn while_the_store_is_down_handlers_run_if_that_was_chosen() {
    let (clock, work) = (ManualClock::new(), Work::default());
    let store = store(&clock);
    let open = layer(&clock, &store).on_store_error(OnStoreError::Run);
    let server = counting(open.build().unwrap(), &work).await;
    store.faults().down(true);
    for effect in 1..=2 {
        assert_eq!(ask(server, post("/pay", "k1", "100")).await.body, format!("effect {effect}"));
    }
    store.faults().down(false);
    assert_eq!(&ask(server, post("/pay", "k1", "100")).await.body[..], b"effect 3");
    assert!(ask(server, post("/pay", "k1", "100")).await.is_replayed());
}

#[tokio::test]
async fn what_runs_without_a_store_is_bounded_too() {
    let (clock, work) = (ManualClock::new(), Work::default());
    let store = store(&clock);
    let open = layer(&clock, &store).on_store_error(OnStoreError::Run).max_running(1);
    let server = serve_payments(open.build().unwrap(), &work).await;
    store.faults().down(true);
    let first = send(server, post("/pay", "k1", "100"));
    work.wait_began(1).await;
    assert_eq!(ask(server, post("/pay", "k2", "100")).await.code(), "busy");
    work.let_go(1);
    assert_eq!(first.await.unwrap().status, StatusCode::CREATED);
}

#[tokio::test]
async fn a_claim_or_an_outcome_whose_answer_is_lost_doubles_nothing() {
    for method in [Method::ClaimMany, Method::SettleMany] {
        for fault in Fault::ERRORS {
            let (clock, work) = (ManualClock::new(), Work::default());
            let store = store(&clock);
            let server = counting(layer(&clock, &store).build().unwrap(), &work).await;
            store.faults().at(method, 1, fault);
            let first = send(server, post("/pay", "k1", "100"));
            // The outcome is sent again after a pause.
            assert_eq!(&in_time(&clock, first).await.body[..], b"effect 1", "{method:?} {fault:?}");
            assert!(ask(server, post("/pay", "k1", "100")).await.is_replayed());
            assert_eq!(work.effects(), 1);
        }
    }
}

#[tokio::test]
async fn who_had_an_effect_is_told_though_it_could_not_be_stored() {
    let (clock, work) = (ManualClock::new(), Work::default());
    let store = store(&clock);
    let server = counting(layer(&clock, &store).build().unwrap(), &work).await;
    store.faults().settles_down(true);
    let first = send(server, post("/pay", "k1", "100"));
    assert_eq!(&in_time(&clock, first).await.body[..], b"effect 1");
}

#[tokio::test]
async fn a_full_scope_is_refused_new_keys_and_nobody_else_is() {
    let (clock, work) = (ManualClock::new(), Work::default());
    let config = einmal::MemoryConfig { max_keys_per_scope: 2, ..einmal::MemoryConfig::default() };
    let store = einmal::MemoryStore::new(config, clock.shared());
    let scoped = IdempotencyLayer::builder(store).clock(clock.shared()).scope(|request| {
        let caller = request.uri.query().unwrap_or_default().to_owned();
        async move { Ok(caller) }
    });
    let server = counting(scoped.build().unwrap(), &work).await;
    for key in ["k1", "k2"] {
        assert_eq!(ask(server, post("/pay?one", key, "100")).await.status, StatusCode::CREATED);
    }
    for key in 3..50 {
        let reply = ask(server, post("/pay?one", &format!("k{key}"), "100")).await;
        assert_eq!((reply.status, reply.code().as_str()), (StatusCode::SERVICE_UNAVAILABLE, "full"));
    }
    assert!(ask(server, post("/pay?one", "k1", "100")).await.is_replayed());
    assert_eq!(
        ask(server, post("/pay?two", "k3", "100")).await.status,
        StatusCode::CREATED,
        "another scope goes on"
    );
    assert_eq!(work.effects(), 3);
}
