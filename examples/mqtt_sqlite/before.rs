//! Logs MQTT readings to SQLite. A crash between the insert and its acknowledgement logs a reading twice.

use std::env::var;

use anyhow::Result;
use rumqttc::{
    AckMode, AsyncClient, BrokerSessionResumePolicy, Event, MqttOptions, Packet, QoS, SessionMode,
};
use sqlx::{SqliteConnection, SqlitePool};

#[derive(serde::Deserialize)]
struct Reading {
    sensor: String,
    time: i64,
    value: f64,
}

async fn insert(db: &mut SqliteConnection, reading: Reading) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO readings VALUES (?, ?, ?)");
    insert.bind(reading.sensor).bind(reading.time).bind(reading.value).execute(db).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let pool = SqlitePool::connect("sqlite:readings.db?mode=rwc").await?;
    let schema = "CREATE TABLE IF NOT EXISTS readings (sensor TEXT, time INTEGER, value REAL)";
    sqlx::query(schema).execute(&pool).await?;

    let host: String = var("MQTT_HOST")?;
    let port: u16 = var("MQTT_PORT")?.parse()?;
    let mut options = MqttOptions::new("logger", (host.as_str(), port));
    options.set_session_mode(SessionMode::Persistent).set_ack_mode(AckMode::Manual);
    options.set_broker_session_resume_policy(BrokerSessionResumePolicy::AllowBrokerOnly);
    let (client, mut events) = AsyncClient::builder(options).capacity(1024).build();
    client.subscribe("sensors/#", QoS::AtLeastOnce).await?;
    loop {
        let Event::Incoming(Packet::Publish(message)) = Box::pin(events.poll()).await? else { continue };
        if let Ok(reading) = serde_json::from_slice(&message.payload) {
            insert(&mut *pool.acquire().await?, reading).await?;
        }
        client.ack(&message).await?;
    }
}
