//! Tests `stats` and `pause` against webhooks in wait mode and idempotent routes, which have no worker.

use einmal::{SledConfig, SledStore};
use einmal_app::api::Api;
use einmal_app::axum::{Router, routing};
use einmal_app::webhook::{Provider, Verified, WebhookReceiver, WebhookReceiverBuilder};
use einmal_app::{Service, handler};
use einmal_test_support::service::{Running, listener, response, send};
use serde_json::json;

use super::{TestWorker, assert_contains};
use crate::harness::until;

fn receiver() -> WebhookReceiverBuilder {
    let provider =
        Provider::custom("shop", |webhook| Ok(Verified::Event(Some(webhook.header("id")?.to_owned()))));
    WebhookReceiver::builder(provider, "orders")
}

async fn fail() -> anyhow::Result<()> {
    anyhow::bail!("no account for Lovelace")
}

fn service(test: &TestWorker) -> Service<SledStore> {
    let store = test.runtime.block_on(SledStore::open(SledConfig::new(&test.address).unwrap())).unwrap();
    let api = Api::new(Router::new().route("/api", routing::post(async || "done"))).unscoped();
    Service::builder(store).webhook("/wait", receiver(), handler(fail)).api(api)
}

#[test]
fn service_without_a_worker_shows_its_error_and_cannot_be_paused() {
    let (test, (server, address)) = (TestWorker::empty(), listener());
    let service = service(&test).serve(server, Router::new());
    let _running = test.runtime.block_on(async { Running::start(service) });
    for id in 0..5 {
        let post = async { response(send(address, "POST /wait", &format!("id: {id}\r\n")).await).await };
        assert_eq!(test.runtime.block_on(post).0, 500);
    }
    assert_contains(&test.expect_exit(0, "stats"), &["webhook:shop/orders", "no account for Lovelace"]);
    assert_contains(&test.expect_exit(3, "erase Lovelace --yes"), &["endpoint"]);

    for scope in ["webhook:shop/orders", "http:", "http:a-caller"] {
        assert_contains(
            &test.expect_exit(1, &format!("pause {scope} --yes")),
            &["can't be paused", "Nothing was"],
        );
    }
    assert_eq!(test.json(0, "stats")["pauses"], json!([]));
}

#[test]
fn pause_names_the_parts_of_a_scope_that_keep_running() {
    let test = TestWorker::empty();
    let service = service(&test).accept_webhook("/accept", receiver(), handler(fail));
    let _running =
        test.runtime.block_on(async { Running::start(service.serve(listener().0, Router::new())) });
    until("a report", || test.json(0, "stats")["workers"] != json!([]));
    // The second call changes nothing, and must say the same.
    for _ in 0..2 {
        let shown = test.expect_exit(0, "pause webhook:shop/orders --yes");
        assert_contains(&shown, &["only partly paused", "webhook in wait mode"]);
    }
    assert_eq!(test.json(0, "pause webhook:shop/orders --yes")["still_running"].as_array().unwrap().len(), 1);
    assert_contains(&test.expect_exit(0, "stats"), &["running: can't be paused"]);
}

#[test]
fn stats_misses_no_worker_while_only_routes_run() {
    let test = TestWorker::empty();
    let service = service(&test).serve(listener().0, Router::new());
    let _running = test.runtime.block_on(async { Running::start(service) });
    until("a report", || test.expect_exit(0, "stats").contains("webhook:shop/orders"));
    let shown = test.expect_exit(0, "stats");
    assert_contains(&shown, &["webhook:shop/orders"]);
    assert!(!shown.contains("No worker"), "{shown}");
}
