//! The probes, the metrics, the admin page, the user's router and webhooks.

use std::time::Duration;

use einmal::worker::HealthCell;
use einmal::{Context, Failure, MemoryStore};
use einmal_app::axum::{Router, routing};
use einmal_app::webhook::{Provider, Verified, WebhookReceiver, WebhookReceiverBuilder};
use einmal_app::{CancellationToken, Consumer, PauseSwitch, Plain, Service};
use einmal_services::wait::until_async;

use crate::common::{
    Collect, Running, TIMEOUT, forward, get, jobs_with, listener, refusal, response, send, until,
};

pub(crate) fn receiver(endpoint: &str) -> WebhookReceiverBuilder {
    let provider =
        Provider::custom("test", |webhook| Ok(Verified::Event(Some(webhook.header("id")?.to_owned()))));
    WebhookReceiver::builder(provider, endpoint)
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "users name their own issues")]
async fn probes_follow_the_health_of_the_parts_and_the_shutdown() {
    let ((ops, address), health, may_end) = (listener(), HealthCell::default(), CancellationToken::new());
    let ending = may_end.clone();
    let service = Service::builder(MemoryStore::default()).health("the cache", health.clone()).serve_ops(ops);
    let running = Running::start(service.task("slow", async move |_| {
        ending.cancelled().await;
        Ok(())
    }));
    let probes = async || (get(address, "/live").await.0, get(address, "/ready").await.0);
    health.degrade("cold", "it is cold");
    assert_eq!(probes().await, (200, 200));
    assert!(get(address, "/ready").await.1.contains("the cache: it is cold"));
    health.fail_readiness("cold", "it is unreachable");
    assert_eq!(probes().await, (200, 503));
    health.clear("cold");
    running.shutdown.cancel();
    assert_eq!(probes().await, (200, 503));
    health.fatal("it is corrupt");
    assert_eq!(probes().await, (503, 503));
    may_end.cancel();
    running.ended().await.unwrap();
}

#[tokio::test]
async fn metrics_have_descriptions_and_buckets() {
    let ((ops, address), store, sent) = (listener(), MemoryStore::default(), Collect::default());
    // All tests of this process share the recorder, so the queue's name is unique.
    let jobs = einmal_app::Jobs::builder(store.clone(), "metered").build().unwrap();
    jobs.enqueue(einmal_app::Job::new("a", "1")).await.unwrap();
    let service = Service::builder(store).consume(jobs, Plain(forward));
    let running = Running::start(service.destination("out", sent.clone()).serve_ops(ops));
    until("the message", || sent.messages().len() == 1).await;
    let (_, page) = get(address, "/metrics").await;
    assert!(page.contains("einmal_handler_seconds_bucket{scope=\"jobs:metered\",le=\"0.005\"}"), "{page}");
    assert!(
        page.contains("einmal_dead_lettered_total{scope=\"jobs:metered\",reason=\"attempts\"} 0"),
        "{page}"
    );
    for name in page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        assert!(page.contains(&format!("# HELP {name} ")), "{name} has no description");
    }
    running.stop().await.unwrap();
}

#[tokio::test]
async fn admin_page_is_mounted_behind_its_token() {
    const TOKEN: &str = "a-token-of-twenty-bytes";
    let (ops, address) = listener();
    let service = Service::builder(MemoryStore::default()).destination("out", Collect::default());
    let running = Running::start(service.serve_ops(ops).admin("the shop", |admin| admin.token(TOKEN)));
    assert_ne!(get(address, "/admin/overview").await.0, 200);
    let (status, page) =
        response(send(address, "GET /admin/overview", &format!("Authorization: Bearer {TOKEN}\r\n")).await)
            .await;
    assert!(status == 200 && page.contains("the shop"), "{page}");
    running.stop().await.unwrap();
}

#[tokio::test]
async fn request_in_flight_gets_its_response_during_the_shutdown() {
    let ((server, address), started) = (listener(), CancellationToken::new());
    let token = started.clone();
    let slow = routing::get(async move || {
        token.cancel();
        tokio::time::sleep(Duration::from_millis(100)).await;
        token.cancel();
        "done"
    });
    let request = tokio::spawn(get(address, "/slow"));
    let begun = tokio::time::Instant::now();
    let service = Service::builder(MemoryStore::default()).serve(server, Router::new().route("/slow", slow));
    service.run_until(started.cancelled()).await.unwrap();
    assert!(begun.elapsed() >= Duration::from_millis(100));
    assert!(request.await.unwrap().1.ends_with("done"));
}

#[tokio::test]
async fn webhooks_in_both_modes_run_once_and_send_through_the_outbox() {
    let ((server, address), sent) = (listener(), Collect::default());
    let service = Service::builder(MemoryStore::default())
        .webhook("/wait", receiver("wait"), Plain(forward))
        .accept_webhook("/accept", receiver("accept"), Plain(forward))
        .destination("out", sent.clone())
        .serve(server, Router::new());
    let running = Running::start(service);
    for line in ["POST /wait", "POST /wait", "POST /accept", "POST /accept"] {
        assert_eq!(response(send(address, line, "id: 1\r\n").await).await.0, 200);
    }
    until("both messages", || sent.messages().len() >= 2).await;
    running.stop().await.unwrap();
    assert_eq!(sent.messages().len(), 2);
}

#[tokio::test]
async fn webhook_handler_whose_sender_has_disconnected_is_drained() {
    let ((server, address), sent, started) = (listener(), Collect::default(), CancellationToken::new());
    let token = started.clone();
    let slow = move |context: Context| {
        token.cancel();
        async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            forward(context).await
        }
    };
    let service = Service::builder(MemoryStore::default()).webhook("/hook", receiver("hook"), Plain(slow));
    let running = Running::start(service.destination("out", sent.clone()).serve(server, Router::new()));
    let connection = send(address, "POST /hook", "id: 1\r\n").await;
    started.cancelled().await;
    drop(connection);
    running.stop().await.unwrap();
    assert_eq!(sent.messages().len(), 1);
}

#[tokio::test]
async fn invalid_http_setting_is_named() {
    let (_taken, address) = listener();
    let service = || Service::builder(MemoryStore::default()).destination("out", Collect::default());
    let hook = |path| service().webhook(path, receiver("a"), Plain(forward));
    for (service, expected) in [
        (service().serve_ops(address), "`serve_ops` can't listen on"),
        (service().serve("8080", Router::new()), "`serve` can't listen on \"8080\""),
        (service().admin("shop", |admin| admin), "the admin page can't start: token is required"),
        (service().admin("shop", |admin| admin.behind_middleware()), "serve_ops must be called"),
        (hook("/a"), "serve must be called"),
        (hook("a"), "the webhook a can't start: path must start with"),
        (hook("/a").webhook("/a", receiver("b"), Plain(forward)), "path is used twice"),
    ] {
        let error = refusal(service).await;
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn neither_a_pause_nor_the_default_breaker_fails_readiness() {
    let ((ops, address), store, switch) = (listener(), MemoryStore::default(), PauseSwitch::default());
    let ids: Vec<_> = (0..50).map(|id| id.to_string()).collect();
    let jobs = jobs_with(&store, &ids.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let failing = async |_: Context| Err::<(), _>(Failure::retry("the bank is down"));
    switch.pause();
    let service = Service::builder(store)
        .consume(Consumer::jobs(&jobs).durable_retries(None).pause_switch(switch.clone()), Plain(failing));
    let running = Running::start(service.serve_ops(ops));
    for reason in ["paused", "breaker"] {
        until_async(reason, TIMEOUT, async || get(address, "/ready").await.1.contains(reason)).await;
        assert_eq!(get(address, "/ready").await.0, 200);
        switch.resume();
    }
    running.stop().await.unwrap();
}
