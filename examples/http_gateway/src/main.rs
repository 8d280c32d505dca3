//! Forwards readings from MQTT and `POST /readings` to an HTTP endpoint that is often down, on a device with 256 MB
//! of memory and an SD card.
//!
//! - The inputs share a scope, so a reading that arrives on both has one ID at the endpoint. Order holds for each
//!   sensor among the readings that the same input stored first.
//! - A reading that gets 400, 413 or 422 is dead-lettered, and an outage dead-letters nothing. The endpoint must
//!   deduplicate by `Idempotency-Key`, and remember each key for longer than any outage, and than your oldest backup.
//! - A 500 counts as an outage, so **a reading that always gets 500 blocks its sensor** until an operator runs
//!   `einmal queue dead-letter uplink ID`. The ID is the request's idempotency key.
//! - A reading that its sensor repeats after the retention is sent again, with the same idempotency key.
//! - sled's memory grows with its IDs: 256 MB hold two million (`docs/reference/sizing.md`). Ten readings a second for
//!   one day of retention are 864,000, which leaves memory for a backlog. At twice the rate, halve the retention.
//! - `commit_interval` cuts the writes at that rate from 13 GB a day to 3 GB (measured as
//!   `docs/operations/embedded-stores.md` says). Each POST then waits up to a second.
//!
//! Set `MQTT_URL`, `UPLINK_URL`, a unique and permanent `DEVICE_NAME`, and `LISTEN` to an address on a trusted network,
//! because the route has no authentication. `UPLINK_TOKEN_FILE` may name a file with a bearer token.
//!
//! For a local source such as a serial port, copy the shorter listing in `docs/guides/edge.md#without-mqtt`.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! axum = "0.8"
//! einmal-app = { path = "../einmal/app", features = ["http", "http-destination", "mqtt"] }
//! serde = { version = "1", features = ["derive"] }
//! serde_json = "1"
//! tokio = { version = "1", features = ["macros", "rt"] }
//! ```

use std::time::Duration;

use anyhow::{Context, Result};
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use einmal_app::jobs::JobError;
use einmal_app::relay::DeliveryPolicy;
use einmal_app::types::HttpDestination;
use einmal_app::{Bytes, Consumer, Fingerprint, FingerprintPolicy, Job, Jobs, Json, Message, Mqtt, Policy};
use einmal_app::{Scope, Sender, Service, SledConfig, SledStore, handler};

const MAX_READING_BYTES: usize = 16 << 10;

#[derive(serde::Deserialize)]
struct Reading {
    /// Must be unique among all sensors, also after a sensor restarts.
    id: String,
    sensor: String,
}

/// Handles the readings of both inputs.
async fn forward(Json(reading): Json<Reading>, payload: Bytes, out: Sender) -> Result<()> {
    out.send(Message::to("uplink").in_order_of(&reading.sensor).payload(payload))?;
    Ok(())
}

/// Responds with 202 once the reading is on disk. A sensor must wait for that before it posts its next reading.
async fn accept(State(jobs): State<Jobs>, body: Bytes) -> StatusCode {
    let Ok(reading) = serde_json::from_slice::<Reading>(&body) else { return StatusCode::BAD_REQUEST };
    // Both inputs need the same kind of fingerprint, or a reused ID could pass for a duplicate.
    let fingerprint = Fingerprint::canonical_json(Some(&body), &[]);
    let job = Job::new(reading.id, body).ordering_key(reading.sensor).compared_by(Some(fingerprint));
    match jobs.enqueue(job).await {
        Ok(_) => StatusCode::ACCEPTED,
        Err(JobError::Conflict(_)) => StatusCode::CONFLICT,
        Err(JobError::Id(_)) => StatusCode::BAD_REQUEST,
        Err(_) => StatusCode::SERVICE_UNAVAILABLE,
    }
}

fn uplink() -> Result<HttpDestination> {
    // Nobody redrives on this device, so a refused reading must not hold the later ones of its sensor. Its dead letter
    // takes space until you run `einmal archive` and `einmal delete`.
    let policy = DeliveryPolicy { at_once: 16, dead_letter_holds_key: false, ..DeliveryPolicy::default() };
    let mut uplink = HttpDestination::post(variable("UPLINK_URL")?).policy(policy);
    if let Some(path) = std::env::var_os("UPLINK_TOKEN_FILE") {
        uplink = uplink.bearer_file(path);
    }
    Ok(uplink.header("content-type", "application/json").build()?)
}

fn variable(name: &str) -> Result<String> {
    std::env::var(name).with_context(|| format!("set {name}"))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    // sled needs a persistent volume, and serves one replica. It may keep the disk space of a backlog, so use fjall if
    // outages last for more than a few hours.
    let config = SledConfig::builder("gateway-store").cache_bytes(2 << 20);
    // This is the size of two million IDs. In a full store, a POST gets 503, and MQTT readings wait in the broker.
    let config = config.max_bytes(1_500_000_000);
    let store = SledStore::open(config.commit_interval(Duration::from_secs(1)).build()?).await?;
    let policy = Policy::builder().retention(Duration::from_hours(24)).build()?;
    let scope = variable("DEVICE_NAME")?;

    // Both inputs must declare `shared_across_origins`, or Einmal warns that their IDs might collide.
    // MQTT readings run in order within their topic, so give each sensor one topic.
    let mqtt = Mqtt::from_env()?
        .subscribe("sensors/#", "gateway")
        .scope(&scope)
        .id_at("/id")
        .shared_across_origins();
    let mqtt = mqtt.fingerprint(FingerprintPolicy::CanonicalJson { leave_out: Vec::new() });
    // Of the MQTT messages that are no valid readings, only the last 50 are kept.
    let mqtt = mqtt.max_dead_letters(50).configure_client(|client| client.max_payload(MAX_READING_BYTES));

    // Without `in_scope`, the queue has IDs of its own, and a reading on both inputs is sent twice.
    let jobs = Jobs::builder(store.clone(), "http").shared_across_origins().build()?;
    let jobs = jobs.in_scope(Scope::new(scope)?);
    let routes = axum::Router::new().route("/readings", axum::routing::post(accept));
    let routes = routes.layer(DefaultBodyLimit::max(MAX_READING_BYTES)).with_state(jobs.clone());

    Service::builder(store)
        .consume(mqtt.policy(policy), handler(forward))
        .consume(Consumer::jobs(&jobs).policy(policy), handler(forward))
        .destination("uplink", uplink()?)
        .serve(variable("LISTEN")?, routes)
        .run()
        .await
}
