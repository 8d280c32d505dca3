//! The health of a service that skips or rejects nearly all of its messages.

use std::net::SocketAddr;

use einmal::MemoryStore;
use einmal_app::testing::{Harness, Outcome};
use einmal_app::webhook::{Provider, Verified, WebhookReceiver};
use einmal_app::{Job, Router, Service, Unknown, axum, handler};
use einmal_services::wait::until_async;
use serde_json::json;

use crate::common::{Running, TIMEOUT, get, jobs_with, listener, response, send};

async fn until_ready(ops: SocketAddr, condition: impl Fn(&str) -> bool) {
    until_async(
        "the expected health",
        TIMEOUT,
        async || matches!(get(ops, "/ready").await, (200, text) if condition(&text)),
    )
    .await;
}

#[tokio::test]
async fn renamed_type_field_degrades_the_service_until_messages_have_a_type_again() {
    let ((ops, address), store) = (listener(), MemoryStore::default());
    let jobs = jobs_with(&store, &[]).await;
    let router = Router::by_json_field("/type").route("placed", handler(|| async {})).unknown(Unknown::Skip);
    let running = Running::start(Service::builder(store).consume(jobs.clone(), router).serve_ops(ops));
    for (field, is_reported) in [("event_type", true), ("type", false)] {
        let job = |number| Job::new(format!("{field}-{number}"), json!({ field: "shipped" }).to_string());
        jobs.enqueue_all((0..20).map(job)).await.unwrap();
        let cause = "no message type was found in the JSON field `/type`";
        until_ready(address, |text| text.contains(cause) == is_reported).await;
    }
    running.stop().await.unwrap();
}

#[tokio::test]
async fn missing_type_is_a_separate_choice_in_either_order() {
    let router = || Router::by_json_field("/type").route("placed", handler(|| async {}));
    for router in [
        router().missing_type(Unknown::DeadLetter).unknown(Unknown::Skip),
        router().unknown(Unknown::Skip).missing_type(Unknown::DeadLetter),
    ] {
        let test = Harness::new(router);
        for (id, payload, expected) in [
            ("known", json!({"type": "placed"}), Outcome::Handled),
            ("unknown", json!({"type": "shipped"}), Outcome::Skipped),
            ("renamed", json!({"event_type": "placed"}), Outcome::DeadLettered),
            ("null", json!({"type": null}), Outcome::DeadLettered),
            ("empty", json!({"type": ""}), Outcome::DeadLettered),
        ] {
            assert_eq!(test.deliver(id, &payload).await, expected, "{id}");
        }
    }
}

#[tokio::test]
async fn webhooks_without_ids_degrade_the_service_in_both_modes() {
    let ((server, address), (ops, ops_address)) = (listener(), listener());
    let receiver =
        |name| WebhookReceiver::builder(Provider::custom("test", |_| Ok(Verified::Event(None))), name);
    let service = Service::builder(MemoryStore::default())
        .webhook("/wait", receiver("wait"), handler(|| async {}))
        .accept_webhook("/accept", receiver("accept"), handler(|| async {}));
    let running = Running::start(service.serve(server, axum::Router::new()).serve_ops(ops));
    for path in ["/wait", "/accept"] {
        for _ in 0..5 {
            response(send(address, &format!("POST {path}"), "").await).await;
        }
        until_ready(ops_address, |text| text.contains(&format!("webhook {path}: 5 of the last 5"))).await;
    }
    running.stop().await.unwrap();
}
