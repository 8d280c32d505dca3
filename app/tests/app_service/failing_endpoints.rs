//! The health of webhooks in wait mode and of idempotent routes whose handlers fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use einmal::__private::{endpoints_of, ignoring_pause};
use einmal::operator::Operator;
use einmal::store::queue::{ListKind, QueueName};
use einmal::{Clock, Context, DedupStore, Failure, MemoryConfig, MemoryStore};
use einmal_app::api::{self, Accept, Api};
use einmal_app::axum::http::{HeaderMap, StatusCode};
use einmal_app::axum::{Router, routing};
use einmal_app::{Plain, RunningService, Service, ServiceHandle};
use tokio::time::{Instant, sleep};

use crate::http::receiver;
use crate::mounted::call;
use crate::own_loop::PausedClock;

const SECOND: Duration = Duration::from_secs(1);
const FAILING: &str = "have failed";
const LINES: [&str; 3] = ["POST /wait", "POST /api", "POST /long"];

/// A service without a consumer. Until the fix, the start of an ID selects what the handlers do.
struct Endpoints {
    einmal: ServiceHandle,
    store: MemoryStore,
    clock: Arc<dyn Clock>,
    is_fixed: Arc<AtomicBool>,
    _running: RunningService,
}

impl Endpoints {
    async fn start() -> Self {
        let is_fixed = Arc::new(AtomicBool::new(false));
        let fixed = Arc::clone(&is_fixed);
        let work = move |id: &str| match id.split('-').next() {
            _ if fixed.load(Ordering::SeqCst) => Ok(()),
            Some("bank") => Err(anyhow::anyhow!("the bank refused payment {id}")),
            Some("rare") => Err(anyhow::anyhow!("the disk is full")),
            Some("panic") => panic!("a bug"),
            _ => Ok(()),
        };
        let on_event = work.clone();
        let on_event = move |context: Context| {
            let work = on_event.clone();
            async move { work(context.key().id().as_str()).map_err(Failure::retry) }
        };
        let route = routing::post(async move |headers: HeaderMap| -> api::Result {
            match headers["idempotency-key"].to_str()? {
                id if id.starts_with("stranger") => Err(api::Error::respond(StatusCode::UNAUTHORIZED)),
                id if id.starts_with("guest") => Err(api::Error::respond(StatusCode::SEE_OTHER)),
                id if id.ends_with("form-0") => {
                    work(id)?;
                    Err(api::Error::respond(StatusCode::SEE_OTHER))
                }
                id => Ok(work(id)?),
            }
        });
        let api = |path| Api::new(Router::new().route(path, route.clone())).unscoped();
        let clock: Arc<dyn Clock> = Arc::new(PausedClock(Instant::now()));
        let store = MemoryStore::new(MemoryConfig::default(), Arc::clone(&clock));
        let service = Service::builder(store.clone())
            .clock(Arc::clone(&clock))
            .webhook("/wait", receiver("wait"), Plain(on_event))
            .api(api("/api"))
            .api(
                api("/long")
                    .long_running(Accept::new("long", "/operations").retries(1, einmal::Backoff::default())),
            );
        let (einmal, running) = service.start().await.unwrap();
        Self { einmal, store, clock, is_fixed, _running: running }
    }

    async fn send(&self, line: &str, kind: &str, numbers: impl IntoIterator<Item = u32>) {
        for number in numbers {
            call(&self.einmal.routes(), line, &format!("{kind}-{number}")).await.unwrap();
            sleep(SECOND / 10).await;
        }
    }

    /// Returns the health issues. None of them may fail a probe.
    fn issues(&self) -> String {
        let health = self.einmal.health();
        assert!(health.live && health.ready, "{health:?}");
        let issues = health.reasons.join("\n");
        assert!(!issues.contains("bank") && !issues.contains("bug"), "{issues}");
        issues
    }

    /// Returns the health issues as an operator sees them, with the handlers' errors.
    async fn reported_issues(&self) -> String {
        let operator = Operator::new(self.store.clone()).with_clock(Arc::clone(&self.clock));
        let status = operator.worker_status().await.unwrap();
        endpoints_of(&status).iter().map(|endpoint| endpoint.issues.join("\n")).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn failing_handlers_report_their_most_common_error_until_they_succeed_or_are_idle() {
    for (line, has_traffic) in LINES.into_iter().flat_map(|line| [(line, true), (line, false)]) {
        let endpoints = Endpoints::start().await;
        endpoints.send(line, "bank", 0..6).await;
        endpoints.send(line, "rare", [1, 2]).await;
        sleep(60 * SECOND).await;
        assert!(endpoints.issues().contains(FAILING), "{line}");
        let issues = endpoints.reported_issues().await;
        assert!(issues.contains("the bank refused payment") && !issues.contains("disk"), "{line}: {issues}");
        endpoints.is_fixed.store(true, Ordering::SeqCst);
        endpoints.send(line, "good", has_traffic.then_some(0)).await;
        sleep(if has_traffic { 2 * SECOND } else { 300 * SECOND }).await;
        assert_eq!(endpoints.issues(), "", "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_poison_request_among_good_ones_is_reported_until_its_retry_succeeds() {
    for (line, kind, error) in [
        ("POST /wait", "bank", "the bank"),
        ("POST /api", "bank", "the bank"),
        ("POST /api", "panic", "panicked: a bug"),
    ] {
        let endpoints = Endpoints::start().await;
        for round in 0..3 {
            assert_eq!(endpoints.issues(), "", "{line}");
            endpoints.send(line, "good", round * 30..(round + 1) * 30).await;
            sleep(90 * SECOND).await;
            endpoints.send(line, kind, [0]).await;
        }
        assert!(endpoints.issues().contains(FAILING), "{line}");
        let issues = endpoints.reported_issues().await;
        assert!(issues.contains(error), "{line}: {issues}");
        endpoints.is_fixed.store(true, Ordering::SeqCst);
        endpoints.send(line, kind, [0]).await;
        assert_eq!(endpoints.issues(), "", "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn share_of_failures_decides_between_noise_and_an_issue() {
    for (successes, is_reported) in [(40, false), (4, true)] {
        let endpoints = Endpoints::start().await;
        for round in 0..8 {
            endpoints.send("POST /api", "good", round * successes..(round + 1) * successes).await;
            endpoints.send("POST /api", "bank", [round]).await;
        }
        assert_eq!(endpoints.issues().contains(FAILING), is_reported, "{successes}");
    }
}

#[tokio::test(start_paused = true)]
async fn unauthenticated_requests_neither_raise_nor_clear_an_issue() {
    for kind in ["stranger", "guest"] {
        let endpoints = Endpoints::start().await;
        endpoints.send("POST /api", kind, 0..20).await;
        assert_eq!(endpoints.issues(), "", "{kind}");
        endpoints.send("POST /api", "bank", 0..5).await;
        endpoints.send("POST /api", kind, 20..620).await;
        assert!(endpoints.issues().contains(FAILING), "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn redirect_resolves_the_failures_of_its_own_request() {
    let endpoints = Endpoints::start().await;
    endpoints.send("POST /api", "bank-form", [0; 3]).await;
    assert!(endpoints.issues().contains(FAILING));
    endpoints.is_fixed.store(true, Ordering::SeqCst);
    assert_eq!(call(&endpoints.einmal.routes(), "POST /api", "bank-form-0").await.unwrap(), 303);
    assert_eq!(endpoints.issues(), "");
}

#[tokio::test(start_paused = true)]
async fn endpoints_are_stored_only_while_an_operator_watches_and_never_as_workers() {
    let endpoints = Endpoints::start().await;
    let rows = async || {
        let table = QueueName::new("einmal:endpoints").unwrap();
        endpoints.store.queue().unwrap().list(&table, ListKind::Dead, None, 10).await.unwrap().entries.len()
    };
    endpoints.send("POST /wait", "bank", 0..30).await;
    assert_eq!(rows().await, 0);

    let operator = Operator::new(endpoints.store.clone()).with_clock(Arc::clone(&endpoints.clock));
    let status = operator.worker_status().await.unwrap();
    assert_eq!(Vec::from_iter(status.reports.iter().map(|report| report.scope.as_str())), ["http:long"]);
    let shown =
        endpoints_of(&status).iter().map(|one| (one.scope.as_str(), one.obeys_pause, one.failed_attempts));
    assert!(shown.eq([("http:", false, 0), ("http:long", true, 0), ("webhook:test/wait", false, 30)]));
    assert_eq!(ignoring_pause(&status, &status.reports[0].scope).count(), 0);
    sleep(20 * SECOND).await;
    assert_eq!(rows().await, 1);
    sleep(20 * SECOND).await;
    assert_eq!(rows().await, 0);
}
