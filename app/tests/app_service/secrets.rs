//! Where the errors of handlers and destinations appear, and where they don't.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use einmal::operator::{Filter, Operator};
use einmal::relay::{Destination, Outgoing, Undelivered};
use einmal::{Context, Failure, MemoryStore};
use einmal_app::axum::Router;
use einmal_app::{Message, Plain, Service};
use einmal_services::wait::until_async;
use einmal_test_support::logs::Logs;

use crate::common::{Running, TIMEOUT, get, jobs_with, listener, response, send};
use crate::http::receiver;

const ERROR: &str = "no mail for ada@example.com from https://app:hush@api.test/v1?key=hush";
const MASKED: &str = "no mail for ada@example.com from https://app:REDACTED@api.test/v1?key=REDACTED";

struct Down;

#[async_trait::async_trait]
impl Destination for Down {
    async fn deliver(&self, _: &Outgoing) -> Result<(), Undelivered> {
        Err(Undelivered::down(ERROR))
    }
}

async fn fail(context: Context) -> Result<(), Failure> {
    match context.key().id().as_str() {
        "ada-sends" => Ok(context.send(Message::to("out")).map(drop)?),
        "ada-waits" => Err(Failure::unavailable(ERROR)),
        "rejects" => Err(Failure::reject(ERROR)),
        "parks" => Err(Failure::park(ERROR)),
        "panics" => panic!("{ERROR}"),
        _ => Err(Failure::retry(ERROR)),
    }
}

#[tokio::test]
async fn probes_show_nothing_from_handlers_destinations_or_messages() {
    let ((ops, ops_address), (server, address), store) = (listener(), listener(), MemoryStore::default());
    let jobs = jobs_with(&store, &["ada-sends", "ada-waits"]).await;
    let service = Service::builder(store.clone())
        .consume(jobs, Plain(fail))
        .webhook("/hook", receiver("hook"), Plain(fail))
        .destination("out", Down);
    let running = Running::start(service.serve(server, Router::new()).serve_ops(ops));
    for _ in 0..3 {
        response(send(address, "POST /hook", "id: ada-fails\r\n").await).await;
    }
    for path in ["/ready", "/live"] {
        until_async("all issues", TIMEOUT, async || {
            let (_, text) = get(ops_address, path).await;
            assert!(!text.contains("ada") && !text.contains("api.test"), "{text}");
            ["a dependency is unavailable", "is down", "have failed"].iter().all(|issue| text.contains(issue))
        })
        .await;
    }
    let operator = Operator::new(store);
    until_async("the error in the worker's report", TIMEOUT, async || {
        format!("{:?}", operator.workers().await.unwrap()).contains(MASKED)
    })
    .await;
    running.stop().await.unwrap();
}

#[tokio::test]
async fn secrets_in_urls_are_neither_logged_nor_stored() {
    let logs = Logs::default();
    // With a single subscriber, `tracing` caches the interest of whichever thread logs first.
    let [first, _second] = [(); 2].map(|()| logs.subscriber(tracing::Level::DEBUG));
    let _capture = tracing::dispatcher::set_default(&first);
    let store = MemoryStore::default();
    let jobs = jobs_with(&store, &["ada-sends", "fails", "panics", "parks", "rejects"]).await;
    let policy = einmal::Policy::builder().max_attempts(1).build().unwrap();
    let consumer = einmal_app::Consumer::jobs(&jobs).policy(policy);
    let running = Running::start(
        Service::builder(store.clone()).consume(consumer, Plain(fail)).destination("out", Down),
    );
    let operator = Operator::new(store);
    let stored = async || operator.dead_letters(&Filter::default(), 9).await.unwrap();
    until_async("the dead letters", TIMEOUT, async || stored().await.len() == 4).await;
    until_async("the outage", TIMEOUT, async || logs.count(&["the destination is down", MASKED]) == 1).await;
    for dead_letter in stored().await {
        assert!(dead_letter.error.as_ref().unwrap().contains(MASKED), "{:?}", dead_letter.error);
    }
    running.stop().await.unwrap();
    assert!(!logs.text().contains("hush"), "{}", logs.text());
}

/// A destination whose error names the number of the delivery, so that it differs each time.
struct Changing(Arc<AtomicU32>);

#[async_trait::async_trait]
impl Destination for Changing {
    async fn deliver(&self, _: &Outgoing) -> Result<(), Undelivered> {
        Err(Undelivered::down(format!("cause {}", self.0.fetch_add(1, Ordering::SeqCst))))
    }
}

#[tokio::test]
async fn changed_cause_of_an_outage_is_logged_without_flooding_the_log() {
    let logs = Logs::default();
    // With a single subscriber, `tracing` caches the interest of whichever thread logs first.
    let [first, _second] = [(); 2].map(|()| logs.subscriber(tracing::Level::WARN));
    let _capture = tracing::dispatcher::set_default(&first);
    let store = MemoryStore::default();
    let jobs = jobs_with(&store, &["ada-sends"]).await;
    let deliveries = Arc::new(AtomicU32::new(0));
    let destination = Changing(Arc::clone(&deliveries));
    let running =
        Running::start(Service::builder(store).consume(jobs, Plain(fail)).destination("out", destination));
    until_async("four deliveries", TIMEOUT, async || deliveries.load(Ordering::SeqCst) >= 4).await;
    running.stop().await.unwrap();
    assert_eq!(logs.count(&["the destination is down", "cause 0"]), 1, "{}", logs.text());
    assert_eq!(logs.count(&["with another error", "cause 1"]), 1, "{}", logs.text());
    assert_eq!(logs.count(&["with another error"]), 1, "{}", logs.text());
}
