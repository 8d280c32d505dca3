//! Adds each MQTT reading to its sensor's totals, and forwards it to an uplink. Set `MQTT_URL` and `UPLINK_URL`.
//! Before the first start, also set `DEVICE_NAME` if several gateways share the uplink.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", features = ["mqtt"] }
//! serde = { version = "1", features = ["derive"] }
//! serde_json = "1"
//! tokio = { version = "1", features = ["macros", "rt"] }
//! ```

mod scope;

use std::time::Duration;

use anyhow::{Context, Result};
use einmal_app::{Bytes, Failure, Json, Message, Mqtt, Policy, Sender, Service, handler};
use einmal_app::{SledConfig, SledStore, SledTx, extract::Headers, mqtt::TOPIC_HEADER};

#[derive(serde::Deserialize)]
struct Reading {
    sensor: Option<String>,
    value: Option<f64>,
}

async fn add(
    Json(reading): Json<Reading>,
    headers: Headers,
    payload: Bytes,
    out: Sender,
    tx: &mut SledTx,
) -> Result<(), Failure> {
    let topic = headers.bytes(TOPIC_HEADER).ok_or_else(|| Failure::retry("the reading has no topic"))?;
    let sensor = &reading.sensor.map_or_else(|| topic.clone(), Bytes::from);
    out.send(Message::to("uplink").in_order_of(sensor).header("sensor", sensor).payload(payload))?;
    let Some(value) = reading.value else { return Ok(()) };
    if value.abs() > 1e12 {
        return Err(Failure::reject("the value is out of range"));
    }
    let (count, sum): (u64, f64) = match tx.get("totals", sensor)? {
        Some(stored) => serde_json::from_slice(&stored)?,
        None => (0, 0.0),
    };
    tx.put("totals", sensor, serde_json::to_vec(&(count + 1, sum + value))?)?;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    // sled needs a persistent volume, and serves one replica.
    let config = SledConfig::builder("edge-store").cache_bytes(2 << 20).build()?;
    let store = SledStore::open(config).await?;
    let scope = scope::choose(&store).await?;
    let readings = Mqtt::from_env()?.subscribe("sensors/#", "gateway").scope(scope);
    let readings = readings.id_at("/id").at_least_once();
    let readings = readings.max_dead_letters(50).configure_client(|client| client.max_payload(64 << 10));
    let uplink = Mqtt::new(std::env::var("UPLINK_URL").context("set UPLINK_URL to the uplink's broker")?);
    let policy = Policy::builder().retention(Duration::from_hours(4 * 24)).build()?;
    Service::builder(store)
        .consume(readings.policy(policy), handler(add))
        .destination("uplink", uplink.destination("readings")?)
        .run()
        .await
}
