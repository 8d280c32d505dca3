//! A service stops when its store has failed permanently, whichever parts it has.

use std::future::pending;
use std::time::Duration;

use einmal::store::LocalState;
use einmal::{DedupStore, MemoryStore, Mode, Purged, StoreError, StoreErrorKind};
use einmal_app::api::Api;
use einmal_app::axum::{Router, routing};
use einmal_app::{CancellationToken, Plain, Service, store};
use einmal_services::wait::until_async;
use einmal_test_support::hooks::{Hooked, Hooks};
use tokio::time::{sleep, timeout};

use crate::common::{Collect, Running, TIMEOUT, forward, get, jobs_with, listener, response, send};
use crate::http::receiver;

/// A store whose maintenance finds that it has failed permanently.
#[derive(Clone, Debug, Default)]
struct Poisoned(MemoryStore);

#[async_trait::async_trait]
impl Hooks for Poisoned {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.0
    }

    fn local_state(&self) -> Option<&LocalState> {
        self.0.local_state()
    }

    fn queue(&self) -> Option<&dyn einmal::store::queue::QueueStore> {
        self.0.queue()
    }

    async fn purge_expired(&self, _: usize) -> Result<Purged, StoreError> {
        Err(StoreError::new(StoreErrorKind::Poisoned, "a write failed"))
    }
}

fn poisoned() -> Hooked<Poisoned> {
    Hooked(Poisoned::default())
}

fn api() -> Api {
    Api::new(Router::new().route("/pay", routing::post(async || "paid"))).unscoped()
}

fn serving<S: DedupStore + Clone>(store: S) -> Service<S> {
    Service::builder(store).serve(listener().0, Router::new())
}

async fn run_to_failure<S: DedupStore + Clone>(service: Service<S>, is_started: bool) -> anyhow::Error {
    let ended = async {
        if !is_started {
            return service.run_until(pending::<()>()).await;
        }
        service.start().await.unwrap().1.run_until(pending::<()>()).await
    };
    timeout(TIMEOUT, ended).await.unwrap().unwrap_err()
}

#[tokio::test(start_paused = true)]
async fn poisoned_store_stops_an_idle_service_without_a_worker() {
    for is_started in [false, true] {
        let publishing = serving(poisoned()).outbox(|_| einmal::outbox::Outbox::new(["elsewhere"]));
        let _publisher = publishing.publisher();
        let webhook = serving(poisoned()).webhook("/hook", receiver("hook"), Plain(forward));
        for service in [serving(poisoned()).api(api()), webhook, publishing] {
            let error = run_to_failure(service, is_started).await;
            assert_eq!(format!("{error:#}"), "the store failed: a write failed; restart the process");
            assert!(error.downcast_ref::<StoreError>().is_some());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn poisoned_store_is_still_reported_by_the_worker_if_there_is_one() {
    let store = poisoned();
    let service = serving(store.clone()).api(api()).consume(jobs_with(&store, &[]).await, Plain(forward));
    let error = run_to_failure(service, false).await;
    assert!(error.downcast_ref::<einmal::worker::WorkerError>().is_some(), "{error:#}");
}

#[tokio::test(start_paused = true)]
async fn poisoned_store_does_not_stop_routes_that_only_observe() {
    let ((server, address), api) = (listener(), api().configure(|layer| layer.mode(Mode::Observe)));
    let running = Running::start(Service::builder(poisoned()).api(api).serve(server, Router::new()));
    sleep(Duration::from_secs(60)).await;
    // A paused clock would skip ahead while the request waits for its socket.
    tokio::time::resume();
    let request = send(address, "POST /pay", "idempotency-key: 1\r\n").await;
    let (status, text) = response(request).await;
    assert!(status == 200 && text.ends_with("paid"), "{text}");
    running.stop().await.unwrap();
}

#[tokio::test]
async fn unusable_store_stops_a_service_with_only_a_relay() {
    let dir = tempfile::tempdir().unwrap();
    let store = store::sled(&dir).await.unwrap();
    let (_, running) =
        Service::builder(store.clone()).destination("out", Collect::default()).start().await.unwrap();
    store.close().await.unwrap();
    tokio::time::pause();
    timeout(TIMEOUT, running.run_until(pending::<()>())).await.unwrap().unwrap_err();
}

#[tokio::test]
async fn poisoned_store_fails_liveness_while_the_service_drains() {
    let ((ops, address), may_end) = (listener(), CancellationToken::new());
    let ending = may_end.clone();
    let service = serving(poisoned()).api(api()).serve_ops(ops).task("slow", async move |_| {
        ending.cancelled().await;
        Ok(())
    });
    let running = Running::start(service);
    until_async("liveness to fail", TIMEOUT, async || get(address, "/live").await.0 == 503).await;
    may_end.cancel();
    running.ended().await.unwrap_err();
}
