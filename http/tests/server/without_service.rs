//! Tests of the defaults that a layer and a receiver have outside a `Service`.

use std::process::Command;
use std::time::Duration;

use axum::Router;
use axum::routing::post as on_post;
use einmal::{Context, Failure, MemoryStore};
use einmal_http::webhook::{Provider, WebhookReceiver};
use einmal_http::{Accept, IdempotencyLayer};
use einmal_test_support::logs::Logs;
use einmal_testkit::ManualClock;
use http::StatusCode;

use crate::common::*;

const HOUR: Duration = Duration::from_secs(3600);

/// Asserts that `build` logs its effective settings once, and that they include `expected`.
#[track_caller]
fn assert_settings<T>(expected: &[&str], build: impl FnOnce() -> T) {
    // Without the global subscriber, `tracing` would disable an event that another test reaches first.
    let (_, logs) = (Logs::warnings(), Logs::default());
    tracing::dispatcher::with_default(&logs.subscriber(tracing::Level::INFO), build);
    assert_eq!((logs.count(&["effective settings"]), logs.count(expected)), (1, 1), "{}", logs.text());
}

async fn nothing(_: Context) -> Result<(), Failure> {
    Ok(())
}

#[tokio::test]
async fn receivers_have_the_retention_and_retries_of_a_service_but_their_own_drain_period() {
    for (provider, retention) in
        [(Provider::shopify(["hush"]), "retention=8d"), (Provider::stripe(["hush"]), "retention=31d")]
    {
        let provider = provider.unwrap();
        let builder = || WebhookReceiver::builder(provider.clone(), "events");
        assert_settings(&[retention], || builder().build(MemoryStore::default(), nothing).unwrap());
        assert_settings(&[retention, "durable_retries=true", "concurrency=64", "drain=20s"], || {
            builder().build_accepting(MemoryStore::default(), nothing).unwrap()
        });
    }
}

#[tokio::test]
async fn long_operations_have_neither_durable_retries_nor_a_breaker() {
    let expected =
        ["durable_retries=false", "circuit_breaker=false", "retention=8d", "concurrency=64", "drain=20s"];
    assert_settings(&expected, || {
        let routes = Router::<()>::new().route("/", on_post(async || ()));
        let layer = IdempotencyLayer::builder(MemoryStore::default()).unscoped();
        layer
            .build_accepting(Accept::new("exports", "/operations"), |layer| routes.route_layer(layer))
            .unwrap()
    });
}

#[test]
fn variables_are_not_read() {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["without_service::receivers_have", "without_service::long_operations_have"])
        .envs([("EINMAL_RETENTION", "3d"), ("EINMAL_CONCURRENCY", "3"), ("EINMAL_RATE_LIMIT", "invalid")])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("2 passed"), "{text}");
}

/// The client schedules the retries, so neither their number nor the request's age ends them.
#[tokio::test]
async fn failing_request_runs_again_at_any_age() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    work.release(100);
    let pay = on_post(move || async move {
        if work.run().await <= 10 { StatusCode::INTERNAL_SERVER_ERROR } else { StatusCode::CREATED }
    });
    let layer = layer(&clock, &store(&clock)).retention(30 * 24 * HOUR).build().unwrap();
    let server = serve(Router::new().route("/pay", pay).route_layer(layer)).await;
    for _ in 0..10 {
        let reply = fetch(server, post("/pay", "k1", "100")).await;
        assert_eq!((reply.status.as_u16(), reply.body.len()), (500, 0), "{reply:?}");
        clock.advance(12 * HOUR);
    }
    assert_eq!(fetch(server, post("/pay", "k1", "100")).await.status, 201);
}
