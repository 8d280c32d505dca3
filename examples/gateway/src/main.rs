//! Adds each MQTT reading to its sensor's totals once, and forwards it to an uplink.

use std::time::Duration;

use anyhow::{Context, Result};
use einmal_app::{Bytes, Failure, HandlerError, Json, Message, Mqtt, Policy, Sender, Service, handler};
use einmal_app::{SledConfig, SledStore, SledTx};

#[derive(serde::Deserialize)]
struct Reading {
    sensor: String,
    value: f64,
}

async fn add(Json(reading): Json<Reading>, payload: Bytes, out: Sender, tx: &mut SledTx) -> Result<()> {
    if reading.value.abs() > 1e12 {
        anyhow::bail!(HandlerError::from(Failure::reject("the value is out of range")));
    }
    let sensor = reading.sensor.as_bytes();
    let (count, sum): (u64, f64) = match tx.get("totals", sensor)? {
        Some(stored) => serde_json::from_slice(&stored)?,
        None => (0, 0.0),
    };
    tx.put("totals", sensor, serde_json::to_vec(&(count + 1, sum + reading.value))?)?;
    out.send(Message::to("uplink").in_order_of(sensor).payload(payload))?;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let readings = Mqtt::from_env()?.subscribe("sensors/#", "gateway").id_at("/id");
    let readings = readings.max_dead_letters(50).configure_client(|client| client.max_payload(64 << 10));
    let uplink = Mqtt::new(std::env::var("UPLINK_URL").context("set UPLINK_URL to the uplink's broker")?);
    let policy = Policy::builder().retention(Duration::from_hours(4 * 24)).build()?;
    let config = SledConfig::builder("edge-store").cache_bytes(2 << 20).build()?;
    Service::builder(SledStore::open(config).await?)
        .consume(readings.policy(policy), handler(add))
        .destination("uplink", uplink.destination("readings")?)
        .run()
        .await
}
