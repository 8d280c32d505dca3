//! Tests of the layer's core behaviour on a real server: a request runs once, and duplicates get its response.

use std::time::Duration;

use crate::common::*;
use axum::routing::{any, post as on_post};
use axum::{Extension, Router};
use einmal_http::{Fingerprints, IdempotencyLayer, InFlight, MissingKey, NoScope, Operation};
use einmal_testkit::{ManualClock, Method};
use http::{Request, StatusCode};
use http_body_util::Full;

#[tokio::test]
async fn concurrent_duplicates_run_once() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let server = serve_payments(layer(&clock, &store(&clock)).build().unwrap(), &work).await;
    let first = send(server, post("/pay", "k1", "100"));
    work.wait_started(1).await;
    let second = fetch(server, post("/pay", "k1", "100")).await;
    assert_eq!((second.status, second.code().as_str()), (StatusCode::CONFLICT, "in-progress"));
    assert_eq!(
        second.header("retry-after"),
        Some("2"),
        "`retry-after` is capped, although the lease has 30 s left"
    );
    work.release(10);
    let first = first.await.unwrap();
    assert_eq!(
        (first.status, &first.body[..], first.is_replayed()),
        (StatusCode::CREATED, &b"effect 1"[..], false)
    );

    let again = fetch(server, post("/pay", "k1", "100")).await;
    assert_eq!((again.status, &again.body, again.is_replayed()), (first.status, &first.body, true));
    assert_eq!(again.header("location"), Some("/payments/1"));
    assert_eq!(work.effects(), 1);
}

#[tokio::test]
async fn same_key_with_a_different_request_gets_422() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let server = serve_payments(layer(&clock, &store(&clock)).build().unwrap(), &work).await;
    work.release(10);
    assert_eq!(fetch(server, post("/pay?a=1&b=2", "k1", "100")).await.status, StatusCode::CREATED);
    for (path, body) in [("/pay?a=1&b=2", "101"), ("/refund?a=1&b=2", "100"), ("/pay?a=1", "100")] {
        let other = fetch(server, post(path, "k1", body)).await;
        assert_eq!((other.status, other.code().as_str()), (StatusCode::UNPROCESSABLE_ENTITY, "key-reused"));
        assert!(!other.is_replayed());
    }
    assert!(
        fetch(server, post("/pay?b=2&a=1", "\"k1\"", "100")).await.is_replayed(),
        "a reordered query and a quoted key are the same request"
    );
    assert_eq!(work.effects(), 1);
}

#[tokio::test]
async fn waiting_duplicate_gets_the_first_response() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let waits = layer(&clock, &store(&clock)).in_flight(InFlight::Wait(Duration::from_secs(5)));
    let server = serve_payments(waits.max_waiting(1).build().unwrap(), &work).await;
    let first = send(server, post("/pay", "k1", "100"));
    work.wait_started(1).await;
    let sleepers = clock.sleepers();
    let second = send(server, post("/pay", "k1", "100"));
    clock.wait_for_sleepers(sleepers + 1).await;
    let third = fetch(server, post("/pay", "k1", "100")).await;
    assert_eq!(third.code(), "in-progress", "only one duplicate may wait");
    work.release(10);
    let (first, second) = (first.await.unwrap(), second.await.unwrap());
    assert_eq!((&second.body, second.is_replayed()), (&first.body, true));
    assert_eq!(work.effects(), 1);
}

#[tokio::test]
async fn waiting_duplicate_gets_409_after_its_timeout() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let waits = layer(&clock, &store(&clock)).in_flight(InFlight::Wait(Duration::from_secs(5)));
    let server = serve_payments(waits.build().unwrap(), &work).await;
    let first = send(server, post("/pay", "k1", "100"));
    work.wait_started(1).await;
    let sleepers = clock.sleepers();
    let second = send(server, post("/pay", "k1", "100"));
    clock.wait_for_sleepers(sleepers + 1).await;
    clock.advance(Duration::from_secs(5));
    assert_eq!(second.await.unwrap().code(), "in-progress");
    work.release(1);
    assert_eq!(first.await.unwrap().status, StatusCode::CREATED);
}

#[tokio::test]
async fn duplicate_after_the_retention_runs_again() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let server = serve_payments(layer(&clock, &store(&clock)).build().unwrap(), &work).await;
    work.release(10);
    assert_eq!(&fetch(server, post("/pay", "k1", "100")).await.body[..], b"effect 1");
    clock.advance(Duration::from_secs(8 * 24 * 3600 - 1));
    assert!(fetch(server, post("/pay", "k1", "100")).await.is_replayed());
    clock.advance(Duration::from_secs(2));
    let late = fetch(server, post("/pay", "k1", "100")).await;
    assert_eq!((&late.body[..], late.is_replayed()), (&b"effect 2"[..], false));
}

#[tokio::test]
async fn responses_are_not_shared_between_scopes() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let store = store(&clock);
    let scoped = IdempotencyLayer::builder(store.clone()).clock(clock.shared()).scope(|request| {
        let tenant = request.headers.get("x-tenant").cloned();
        async move {
            let tenant = tenant.ok_or(NoScope::Missing)?;
            if tenant == "stranger" {
                Err(NoScope::Unauthorized)
            } else {
                Ok(tenant.to_str().unwrap().to_owned())
            }
        }
    });
    let server = serve_payments(scoped.build().unwrap(), &work).await;
    work.release(10);
    let fetch_as = |tenant: &str| {
        let mut request = post("/pay", "k1", "100");
        request.headers_mut().insert("x-tenant", tenant.parse().unwrap());
        fetch(server, request)
    };
    assert_eq!(&fetch_as("one").await.body[..], b"effect 1");
    assert_eq!(&fetch_as("two").await.body[..], b"effect 2");
    assert_eq!(&fetch_as("one").await.body[..], b"effect 1");
    let claims = store.faults().calls(Method::ClaimMany);
    assert_eq!(fetch_as("stranger").await.status, StatusCode::UNAUTHORIZED);
    assert_eq!(fetch(server, post("/pay", "k1", "100")).await.code(), "scope-missing");
    assert_eq!(fetch_as(&"s".repeat(256)).await.code(), "scope-invalid");
    assert_eq!(fetch_as("").await.code(), "scope-invalid");
    assert_eq!(store.faults().calls(Method::ClaimMany), claims, "nothing was claimed");
    // Key and scope can both have the maximum length.
    let mut full = post("/pay", &"k".repeat(255), "100");
    full.headers_mut().insert("x-tenant", "s".repeat(255).parse().unwrap());
    assert_eq!(fetch(server, full).await.status, StatusCode::CREATED);
}

#[tokio::test]
async fn invalid_key_is_explained_without_being_echoed() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let store = store(&clock);
    let server = serve_payments(layer(&clock, &store).build().unwrap(), &work).await;
    let long = "secret".repeat(50);
    for (key, expected) in [
        ("", "at least 1 byte"),
        (&long, "300 bytes; at most 255"),
        ("secret key", "index 6"),
        ("\"secret", "quote"),
    ] {
        let reply = fetch(server, post("/pay", key, "100")).await;
        assert_eq!((reply.status, reply.code().as_str()), (StatusCode::BAD_REQUEST, "key-invalid"));
        let text = String::from_utf8(reply.body.to_vec()).unwrap();
        assert!(text.contains(expected) && !text.contains("secret"), "{text}");
    }
    let mut twice = post("/pay", "k1", "100");
    twice.headers_mut().append("idempotency-key", "k1".parse().unwrap());
    assert_eq!(fetch(server, twice).await.code(), "key-invalid");
    let without = || Request::post("/pay").header("host", "test").body(Full::default()).unwrap();
    assert_eq!(fetch(server, without()).await.code(), "key-missing");
    assert_eq!((work.effects(), store.faults().calls(Method::ClaimMany)), (0, 0));

    let passes = layer(&clock, &store).missing_header(MissingKey::Pass).build().unwrap();
    let server = serve_payments(passes, &work).await;
    work.release(2);
    assert_eq!(&fetch(server, without()).await.body[..], b"effect 1");
    assert_eq!(&fetch(server, without()).await.body[..], b"effect 2");
    assert_eq!(
        fetch(server, post("/pay", "", "100")).await.code(),
        "key-invalid",
        "an empty key is invalid, not missing"
    );
}

#[tokio::test]
async fn methods_that_need_no_key_pass_through() {
    let clock = ManualClock::new();
    let store = store(&clock);
    let all =
        Router::new().route("/", any(|| async { "here" })).layer(layer(&clock, &store).build().unwrap());
    let server = serve(all).await;
    for method in ["GET", "HEAD", "OPTIONS", "PUT", "DELETE"] {
        let header = if ["PUT", "DELETE"].contains(&method) { "other-key" } else { "idempotency-key" };
        for _ in 0..2 {
            let request = Request::builder().method(method).uri("/").header(header, "k1");
            let reply = fetch(server, request.header("host", "test").body(Full::default()).unwrap()).await;
            assert_eq!((reply.status, reply.is_replayed()), (StatusCode::OK, false), "{method}");
            assert_eq!(reply.body.is_empty(), method == "HEAD");
        }
    }
    assert_eq!(store.faults().calls(Method::ClaimMany), 0);
}

#[tokio::test]
async fn handler_gets_the_same_operation_key_on_every_attempt() {
    let (clock, attempts) = (ManualClock::new(), std::sync::Arc::new(std::sync::Mutex::new(Vec::new())));
    let seen = attempts.clone();
    let handler = move |Extension(operation): Extension<Operation>| async move {
        let mut seen = seen.lock().unwrap();
        seen.push(operation);
        if seen.len() == 1 { StatusCode::INTERNAL_SERVER_ERROR } else { StatusCode::OK }
    };
    let layer = layer(&clock, &store(&clock)).build().unwrap();
    let server = serve(Router::new().route("/pay", on_post(handler)).layer(layer)).await;
    assert_eq!(fetch(server, post("/pay", "k1", "100")).await.status, StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(fetch(server, post("/pay", "k1", "100")).await.status, StatusCode::OK);
    let attempts = attempts.lock().unwrap();
    let [first, second] = &attempts[..] else { panic!("{attempts:?}") };
    assert_eq!(first.key(), second.key());
    assert!(first.fence() < second.fence());
    let downstream = first.downstream_key("charge", 64).unwrap();
    assert_eq!(downstream, second.downstream_key("charge", 64).unwrap());
    assert_ne!(downstream, first.downstream_key("mail", 64).unwrap());
}

#[tokio::test]
async fn each_route_can_have_its_own_options() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let one = layer(&clock, &store(&clock)).build().unwrap();
    let short = one.to_builder().max_request_body(3).build().unwrap();
    let json = one.to_builder().fingerprint(Fingerprints::default().canonical_json()).build().unwrap();
    let handler = |work: GatedHandler| on_post(move || async move { work.run().await.to_string() });
    let router = Router::new()
        .route("/long", handler(work.clone()).layer(one))
        .route("/short", handler(work.clone()).layer(short))
        .route("/json", handler(work.clone()).layer(json));
    let server = serve(router).await;
    work.release(10);
    assert_eq!(fetch(server, post("/long", "k1", "1234")).await.status, StatusCode::OK);
    assert_eq!(fetch(server, post("/short", "k2", "1234")).await.code(), "body-too-long");
    assert_eq!(fetch(server, post("/short", "k2", "123")).await.status, StatusCode::OK);
    assert_eq!(
        fetch(server, post("/short", "k1", "123")).await.code(),
        "key-reused",
        "the routes share the store"
    );
    // This also holds on a route with different fingerprint settings.
    assert_eq!(fetch(server, post("/json", "k1", "1234")).await.code(), "key-reused");
    assert_eq!(work.effects(), 2);
}

#[test]
fn invalid_settings_are_rejected_at_build() {
    let clock = ManualClock::new();
    let store = store(&clock);
    let field = |builder: einmal_http::IdempotencyLayerBuilder| builder.build().unwrap_err().field();
    assert_eq!(field(IdempotencyLayer::builder(store.clone())), "scope");
    let ok = || layer(&clock, &store);
    assert!(ok().build().is_ok());
    assert_eq!(field(ok().max_response_body(256 * 1024 + 1)), "max_response_body");
    assert_eq!(field(ok().methods([http::Method::GET])), "methods");
    assert_eq!(field(ok().replay_header(http::header::SET_COOKIE)), "replay_header");
    for prefix in ["", "v1", "a:b:", ":a"] {
        assert_eq!(field(ok().key_prefix(prefix)), "key_prefix");
    }
    assert!(ok().key_prefix("v1:").build().is_ok());
    assert_eq!(field(ok().max_key_length(256)), "max_key_length");
    assert_eq!(field(ok().max_scope_length(0)), "max_scope_length");
    assert_eq!(field(ok().lease(Duration::ZERO)), "lease");
}
