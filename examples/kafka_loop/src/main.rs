//! Books each payment from Kafka exactly once in PostgreSQL, with an rdkafka loop. It reads `KAFKA_BROKERS`,
//! `KAFKA_GROUP_ID`, `TOPIC`, `DATABASE_URL` and `REPLICA`, a name that is unique and survives restarts.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", default-features = false, features = ["kafka", "postgres-tls", "sqlx-0_9"] }
//! rdkafka = "0.40"
//! serde = { version = "1", features = ["derive"] }
//! sqlx = { version = "0.9", features = ["postgres", "runtime-tokio", "tls-rustls-ring-native-roots"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread", "signal"] }
//! tracing-subscriber = "0.3"
//! ```

use std::env;

use anyhow::Result;
use einmal_app::{Consumer, Json, Processor, Service, handler, kafka, store};
use rdkafka::ClientConfig;
use rdkafka::consumer::{Consumer as _, StreamConsumer};
use rdkafka::error::KafkaError;
use sqlx::{PgPool, PgTransaction};
use tokio::signal::{ctrl_c, unix};

#[derive(serde::Deserialize)]
struct Payment {
    id: String,
    account: i64,
    cents: i64,
}

// Return every error: after `Ok`, the message counts as handled, and a resend is skipped.
async fn book(Json(payment): Json<Payment>, tx: &mut PgTransaction<'static>) -> Result<()> {
    let insert = sqlx::query("INSERT INTO bookings (payment, account, cents) VALUES ($1, $2, $3)");
    // Write through `tx`, not the pool: only `tx` is committed together with the message's ID.
    insert.bind(payment.id).bind(payment.account).bind(payment.cents).execute(&mut **tx).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let pool = PgPool::connect(&env::var("DATABASE_URL")?).await?;
    let schema = "CREATE TABLE IF NOT EXISTS public.bookings (payment text, account bigint, cents bigint)";
    sqlx::query(schema).execute(&pool).await?;
    let (payments, ledger) = Consumer::from_loop("bookings");
    let payments = payments.id_at("/id");
    let service = Service::builder(store::inbox(pool).await?).consume(payments, handler(book));
    let (_, running) = service.start().await?;
    running.run_until(until_signal(consume(ledger))).await?
}

async fn until_signal(work: impl Future<Output = Result<()>>) -> Result<()> {
    let mut terminate = unix::signal(unix::SignalKind::terminate())?;
    tokio::select! {
        result = work => result,
        _ = terminate.recv() => Ok(()),
        result = ctrl_c() => Ok(result?),
    }
}

async fn consume(ledger: Processor) -> Result<()> {
    let consumer: StreamConsumer = ClientConfig::new()
        .set("bootstrap.servers", env::var("KAFKA_BROKERS")?)
        .set("group.id", env::var("KAFKA_GROUP_ID")?)
        // With this ID, a restart after a crash does not wait for the old session to time out.
        .set("group.instance.id", env::var("REPLICA")?)
        .set("auto.offset.reset", "earliest")
        // Leave auto-commit on. Without this setting, it would commit unprocessed messages, and a crash would lose them.
        .set("enable.auto.offset.store", "false")
        .create()?;
    consumer.subscribe(&[&env::var("TOPIC")?])?;
    loop {
        match consumer.recv().await {
            Ok(message) => {
                ledger.process(kafka::delivery_of(&message)).await?;
                // This fails after a rebalance, and the partition's new owner then skips the duplicate.
                if let Err(error) = consumer.store_offset_from_message(&message) {
                    eprintln!("Kafka: {error}");
                }
            }
            // The client recovers from these errors, but can stay disconnected after all brokers have shut down.
            Err(KafkaError::MessageConsumption(error)) => eprintln!("Kafka: {error}"),
            Err(fatal) => return Err(fatal.into()),
        }
    }
}
