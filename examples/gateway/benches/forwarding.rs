//! Measures how fast a backlog is forwarded between two local brokers, by the gateway and by a bare MQTT client that
//! stores nothing. The store is in `target/tmp`. `READING_BYTES` sets the size of a reading.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "a benchmark panics, and measures real time"
)]

#[path = "../tests/rig/mod.rs"]
mod rig;

use std::time::Instant;

use einmal_services::mosquitto::{self, Server};
use einmal_services::wait;
use rig::{Gateway, PROGRAM, Receiver, TIMEOUT, broker, client, publish, reading_bytes};
use rumqttc::{Event, Packet, PublishOptions, QoS};

const READINGS: usize = 20_000;

#[tokio::main(worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    let program =
        anyhow::Context::context(mosquitto::program(), "Mosquitto is missing: run `cargo xtask setup`")?;
    let bytes = reading_bytes(100);
    Box::pin(bare_client(&broker(&program), &broker(&program), bytes)).await;
    gateway(&broker(&program), &broker(&program), bytes).await;
    println!("binary: {} KiB", std::fs::metadata(PROGRAM)?.len() >> 10);
    Ok(())
}

async fn bare_client(sensors: &Server, cloud: &Server, bytes: usize) {
    let receiver = Receiver::start(cloud).await;
    let (_subscriber, mut readings) = Box::pin(client(sensors, "bare", "sensors/#")).await;
    let (uplink, mut acks) = Box::pin(client(cloud, "bare", "unused")).await;
    publish(sensors, 0..READINGS, bytes);
    let forward = async move {
        while let Ok(event) = Box::pin(readings.poll()).await {
            if let Event::Incoming(Packet::Publish(reading)) = event {
                uplink
                    .publish("readings", reading.payload, PublishOptions::new(QoS::AtLeastOnce))
                    .await
                    .unwrap();
            }
        }
    };
    tokio::spawn(forward);
    tokio::spawn(async move { while Box::pin(acks.poll()).await.is_ok() {} });
    measure("bare client", &receiver);
}

async fn gateway(sensors: &Server, cloud: &Server, bytes: usize) {
    let receiver = Receiver::start(cloud).await;
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let boot = || Gateway::start(directory.path(), sensors, &cloud.address(), None);
    boot().until("the subscription", |_| sensors.log().contains("sensors/#"));
    publish(sensors, 0..READINGS, bytes);
    let gateway = boot();
    measure("gateway", &receiver);
    gateway.stop();
}

fn measure(name: &str, receiver: &Receiver) {
    let start = Instant::now();
    wait::until_blocking("the readings", TIMEOUT, || receiver.numbers().len() >= READINGS);
    println!("{name}: {:.0} readings a second", READINGS as f64 / start.elapsed().as_secs_f64());
}
