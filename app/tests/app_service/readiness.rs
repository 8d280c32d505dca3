//! Which issues take a service out of its load balancer.

#![expect(clippy::disallowed_methods, reason = "a custom adapter names its own issues")]

use std::sync::Arc;
use std::time::Duration;

use einmal::outbox::Bound;
use einmal::relay::{Destination, Outgoing, Undelivered};
use einmal::worker::HealthCell;
use einmal::{Clock, DedupStore, MemoryConfig, MemoryStore};
use einmal_app::axum::Router;
use einmal_app::worker::{Adapter, Chosen, Worker};
use einmal_app::{Consumer, InvalidSetting, Plain, Service, Settings, handler};
use einmal_testkit::manual_source;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::common::{Running, forward, get, jobs_with, listener};
use crate::own_loop::PausedClock;

/// A broker that is unreachable at first.
pub(crate) struct Broker;

impl Adapter for Broker {
    type Letters = ();
    type Worker = Worker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        "ledger"
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Worker, InvalidSetting> {
        let worker = worker(chosen.settings)?;
        worker.health().fail_readiness("kafka client", "no broker has responded yet");
        Ok(worker)
    }
}

/// Returns a service with one consumer, and that consumer's health.
fn consuming(store: MemoryStore) -> (Service<MemoryStore>, oneshot::Receiver<HealthCell>) {
    let (started, health) = oneshot::channel();
    let consumer = Consumer::from_adapter(Broker, move |worker, shutdown| async move {
        let (_broker, source) = manual_source();
        started.send(worker.health().clone()).unwrap();
        worker.run(source, shutdown).await
    });
    (Service::builder(store).consume(consumer.id_at("/id"), handler(|| async {})), health)
}

#[tokio::test]
async fn broker_outage_fails_only_the_readiness_of_a_service_without_routes() {
    for has_routes in [true, false] {
        let ((service, consumer), (ops, address)) = (consuming(MemoryStore::default()), listener());
        let service = if has_routes { service.serve(listener().0, Router::new()) } else { service };
        let running = Running::start(service.serve_ops(ops));
        let consumer = consumer.await.unwrap();
        assert_eq!(get(address, "/ready").await.0, 503);
        consumer.clear("kafka client");
        assert_eq!(get(address, "/ready").await.0, 200);

        consumer.fail_readiness("kafka client", "all brokers are down");
        let (status, body) = get(address, "/ready").await;
        assert_eq!(status, if has_routes { 200 } else { 503 });
        assert!(body.contains("all brokers are down"), "{body}");
        running.stop().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn issues_of_the_store_and_the_application_still_fail_readiness() {
    let (store, own) = (MemoryStore::default(), HealthCell::default());
    let (service, consumer) = consuming(store.clone());
    let (einmal, running) = service.health("the cache", own.clone()).start().await.unwrap();
    let (consumer, store) = (consumer.await.unwrap(), store.local_state().unwrap().health());
    consumer.clear("kafka client");
    assert!(einmal.health().ready);

    let ignored =
        ["broker", "consumer", "mqtt broker", "stalled", "stopped", "look-ups of message ids", "custom"];
    let counted = ["store", "store writes", "connection pool", "take jobs:mail", "hold jobs:mail", "rebuild"];
    let cases = ignored.map(|issue| (&consumer, issue, true)).into_iter();
    let cases = cases.chain(counted.map(|issue| (&consumer, issue, false)));
    for (cell, issue, is_ready) in cases.chain([(store, "redis_settings", false), (&own, "broker", false)]) {
        cell.fail_readiness(issue, "it fails");
        assert_eq!(einmal.health().ready, is_ready, "{issue}");
        cell.clear(issue);
    }

    consumer.fail_readiness("consumer", "not consuming while the store is unavailable");
    store.degrade("store unavailable", "the connection is lost");
    assert!(!einmal.health().ready);
    store.clear("store unavailable");
    assert!(einmal.health().ready);
    consumer.fatal("the client has failed");
    assert!(!einmal.health().ready);
    running.run_until(async {}).await.unwrap();
}

struct Unreachable;

#[async_trait::async_trait]
impl Destination for Unreachable {
    async fn deliver(&self, _: &Outgoing) -> Result<(), Undelivered> {
        Err(Undelivered::down("the connection is refused"))
    }
}

#[tokio::test(start_paused = true)]
async fn full_outbox_stops_the_handlers_but_fails_neither_a_running_nor_a_new_process() {
    let clock: Arc<dyn Clock> = Arc::new(PausedClock(Instant::now()));
    let store = MemoryStore::new(MemoryConfig::default(), Arc::clone(&clock));
    for ids in [["a", "b"], ["c", "d"]] {
        let service = Service::builder(store.clone()).clock(Arc::clone(&clock));
        let service = service.outbox(|outbox| outbox.total(Bound { messages: 1, bytes: 1 << 20 }));
        let service = service.consume(&jobs_with(&store, &ids).await, Plain(forward));
        let (einmal, running) = service.destination("out", Unreachable).start().await.unwrap();
        sleep(Duration::from_secs(10)).await;
        jobs_with(&store, &[&ids.concat()]).await;
        sleep(Duration::from_secs(10)).await;
        let health = einmal.health();
        assert!(health.ready && health.reasons.concat().contains("the outbox is full"), "{health:?}");
        assert!(!health.reasons.concat().contains("the store failed"), "{health:?}");
        running.run_until(async {}).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_destination_fails_neither_a_running_nor_a_new_process() {
    let clock: Arc<dyn Clock> = Arc::new(PausedClock(Instant::now()));
    let store = MemoryStore::new(MemoryConfig::default(), Arc::clone(&clock));
    let jobs = jobs_with(&store, &["a"]).await;
    for wait in [Duration::from_mins(16), Duration::from_secs(30)] {
        let service = Service::builder(store.clone()).clock(Arc::clone(&clock));
        let service = service.consume(&jobs, Plain(forward)).destination("out", Unreachable);
        let (einmal, running) = service.start().await.unwrap();
        sleep(wait).await;
        let health = einmal.health();
        assert!(health.ready && health.reasons.concat().contains("has waited for"), "{health:?}");
        running.run_until(async {}).await.unwrap();
    }
}
