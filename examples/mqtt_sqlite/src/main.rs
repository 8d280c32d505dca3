//! Logs MQTT readings to SQLite, each exactly once. Set `MQTT_HOST` and `MQTT_PORT`. The directory `logger-store` must
//! persist, like the database.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", default-features = false, features = ["mqtt", "sled", "sqlx-0_9"] }
//! serde = { version = "1", features = ["derive"] }
//! sqlx = { version = "0.9", features = ["runtime-tokio", "sqlite"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! tracing-subscriber = "0.3"
//! ```

use std::env::var;

use anyhow::Result;
use einmal_app::{Json, Mqtt, Service, State, Steps, handler, step_table, store};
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

// Return every error: after `Ok`, the message counts as handled, and a resend is skipped.
async fn log(Json(reading): Json<Reading>, State(pool): State<SqlitePool>, steps: Steps) -> Result<()> {
    Ok(steps.transaction(&pool, "insert", |tx| Box::pin(insert(tx, reading))).await?)
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let pool = SqlitePool::connect("sqlite:readings.db?mode=rwc").await?;
    let schema = "CREATE TABLE IF NOT EXISTS readings (sensor TEXT, time INTEGER, value REAL)";
    sqlx::query(schema).execute(&pool).await?;
    step_table::create(&pool).await?;

    let host: String = var("MQTT_HOST")?;
    let port: u16 = var("MQTT_PORT")?.parse()?;
    let readings = Mqtt::new(format!("mqtt://{host}:{port}")).subscribe("sensors/#", "logger");
    let readings = readings.id_from_fields(["/sensor", "/time"]);
    // sled needs a persistent volume, and serves one replica.
    let service = Service::builder(store::sled("logger-store").await?);
    service.consume(readings, handler(log).with_state(pool)).run().await
}
