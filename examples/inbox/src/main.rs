//! Writes each payment from Kafka to PostgreSQL exactly once. Set `KAFKA_BROKERS` and `DATABASE_URL`.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", default-features = false, features = ["kafka", "postgres-tls", "sqlx-0_9"] }
//! serde = { version = "1", features = ["derive"] }
//! sqlx = { version = "0.9", features = ["postgres", "runtime-tokio", "tls-rustls-ring-native-roots"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! tracing-subscriber = { version = "0.3", features = ["env-filter"] }
//! ```

use einmal_app::{Json, Kafka, Service, handler, store};
use sqlx::PgTransaction;
use sqlx::postgres::PgPoolOptions;

#[derive(serde::Deserialize)]
struct Payment {
    account: i64,
    cents: i64,
}

// Write through `tx`, not the pool: only `tx` is committed together with the message's ID.
// Return every error: after `Ok`, the message counts as handled, and a resend is skipped.
async fn record(Json(payment): Json<Payment>, tx: &mut PgTransaction<'static>) -> anyhow::Result<()> {
    sqlx::query("INSERT INTO ledger (account, cents) VALUES ($1, $2)")
        .bind(payment.account)
        .bind(payment.cents)
        .execute(&mut **tx)
        .await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let filter = std::env::var("RUST_LOG").unwrap_or("info".into());
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_writer(std::io::stderr).init();

    let url = std::env::var("DATABASE_URL")?;
    let pool = PgPoolOptions::new().max_connections(20).connect(&url).await?;
    let schema = "CREATE TABLE IF NOT EXISTS public.ledger (account bigint, cents bigint)";
    sqlx::query(schema).execute(&pool).await?;

    let payments = Kafka::from_env()?.subscribe("payments", "inbox").id_at("/id").order_by_key();
    Service::builder(store::inbox(pool).await?).consume(payments, handler(record)).run().await
}
