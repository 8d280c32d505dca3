//! The monitoring endpoint: `/metrics` for Prometheus, `/health` for readiness and `/live` for liveness.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use axum::Router;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use einmal::names;
use einmal::worker::{Health, HealthCell};
use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use serde_json::json;
use tokio::net::TcpListener;

/// Histogram buckets in seconds, from a handler that does a quick look-up to one that runs for `time_limit`.
const BUCKETS: [f64; 12] = [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0, 30.0, 300.0];
/// How often the recorder's upkeep runs. Until then, the recorder retains every histogram sample in memory.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// An endpoint that is bound to its address, but does not serve requests yet.
pub struct Endpoint {
    recorder: PrometheusHandle,
    listener: TcpListener,
}

impl Endpoint {
    /// Binds the address, and installs the metrics recorder for this process.
    pub async fn start(address: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind(address)
            .await
            .with_context(|| format!("could not listen on --metrics {address}"))?;
        let seconds = Matcher::Suffix("_seconds".to_owned());
        let builder = PrometheusBuilder::new().set_buckets_for_metric(seconds, &BUCKETS)?;
        let recorder = builder.install_recorder()?;
        describe_metrics();
        tracing::info!("metrics at http://{}/metrics", listener.local_addr()?);
        Ok(Self { recorder, listener })
    }

    /// Serves requests until the future is dropped.
    pub async fn serve(self, health: HealthCell) -> Result<()> {
        let Self { recorder, listener } = self;
        let upkeep_handle = recorder.clone();
        let alive = health.clone();
        let render = async move || ([(CONTENT_TYPE, "text/plain; version=0.0.4")], recorder.render());
        let ready = async move || {
            let health = health.read();
            health_response(&health, health.ready)
        };
        let live = async move || {
            let health = alive.read();
            health_response(&health, health.live)
        };
        let router = Router::new()
            .route("/metrics", get(render))
            // Readiness fails while the broker, the store or the dead-letter queue fails. The worker recovers by
            // itself.
            .route("/health", get(ready))
            // Liveness fails only if the process needs a restart.
            .route("/live", get(live));
        let upkeep = async {
            loop {
                tokio::time::sleep(UPKEEP_INTERVAL).await;
                upkeep_handle.run_upkeep();
            }
        };
        tokio::select! {
            served = async { axum::serve(listener, router).await } => served.context("the metrics endpoint failed"),
            () = upkeep => Ok(()),
        }
    }
}

fn health_response(health: &Health, is_ok: bool) -> impl IntoResponse + use<> {
    let status = if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let body = json!({ "live": health.live, "ready": health.ready, "reasons": health.reasons });
    (status, [(CONTENT_TYPE, "application/json")], body.to_string())
}

/// Registers the descriptions of Einmal's core metrics. Each adapter has additional metrics.
fn describe_metrics() {
    for (name, description) in [
        (names::RECEIVED, "Deliveries received"),
        (names::ANSWERED, "Deliveries that reached their final result"),
        (names::RUNS, "Handler runs started"),
        (names::SINGLE_WRITES, "Outcomes that an inbox committed with a single write"),
        (names::TAKEN_OVER, "Claims taken over after another owner's lease expired"),
        (names::LEASE_LOST, "Leases lost while the handler ran or its outcome was stored"),
        (names::WAIT_TIMED_OUT, "Duplicates that timed out waiting for the original"),
        (names::DEAD_LETTERED, "Dead letters published"),
        (names::DEAD_LETTER_ERRORS, "Dead letters that were not confirmed"),
        (names::STORE_ERRORS, "Store calls that failed"),
        (names::REFUSED, "Writes that the store refused"),
        (names::TX_CONFLICTS, "Transactions retried because data that they read had changed"),
        (names::PURGED, "Expired records purged"),
    ] {
        describe_counter!(name, Unit::Count, description);
    }
    for (name, unit, description) in [
        (names::IN_FLIGHT, Unit::Count, "Deliveries received and not yet finished, sampled every second"),
        (names::IN_FLIGHT_BYTES, Unit::Bytes, "Bytes of the deliveries in flight"),
        (names::WAITING, Unit::Count, "Deliveries that wait for a running duplicate or for their backoff"),
        (names::LIVE_KEYS, Unit::Count, "Records in the store, sampled every second"),
        (names::BYTES_ON_DISK, Unit::Bytes, "Bytes of the store on disk, sampled every second"),
        (names::MODE, Unit::Count, "The mode: 0 is Off, 1 is Observe, 2 is Enforce"),
    ] {
        describe_gauge!(name, unit, description);
    }
    describe_histogram!(names::HANDLER_SECONDS, Unit::Seconds, "Time that a handler ran");
    describe_histogram!(names::SETTLE_SECONDS, Unit::Seconds, "Time from delivery to settle");
}
