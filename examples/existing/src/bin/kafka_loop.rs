//! Books each payment from Kafka exactly once in PostgreSQL, with an rdkafka loop. It reads `KAFKA_BROKERS`,
//! `KAFKA_GROUP_ID`, `TOPIC`, `DATABASE_URL` and `REPLICA`, a name that is unique and survives restarts. It needs the
//! table `ledger (payment TEXT, account TEXT, cents BIGINT)`.

use std::env;

use anyhow::Result;
use einmal_app::{Consumer, Json, Processor, Service, handler, kafka, store};
use rdkafka::ClientConfig;
use rdkafka::consumer::{CommitMode, Consumer as _, StreamConsumer};
use rdkafka::error::KafkaError;
use sqlx::{PgPool, PgTransaction};

#[derive(serde::Deserialize)]
struct Payment {
    id: String,
    account: String,
    cents: i64,
}

async fn book(Json(payment): Json<Payment>, tx: &mut PgTransaction<'static>) -> Result<()> {
    let insert = sqlx::query("INSERT INTO ledger (payment, account, cents) VALUES ($1, $2, $3)");
    insert.bind(payment.id).bind(payment.account).bind(payment.cents).execute(&mut **tx).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let pool = PgPool::connect(&env::var("DATABASE_URL")?).await?;
    let store = store::inbox(pool).await?;
    let (payments, ledger) = Consumer::from_loop("ledger");
    let (_, running) = Service::builder(store).consume(payments.id_at("/id"), handler(book)).start().await?;
    running.run_until(consume(ledger)).await?
}

async fn consume(ledger: Processor) -> Result<()> {
    let consumer: StreamConsumer = ClientConfig::new()
        .set("bootstrap.servers", env::var("KAFKA_BROKERS")?)
        .set("group.id", env::var("KAFKA_GROUP_ID")?)
        // With this ID, a restart after a crash does not wait for the old session to time out.
        .set("group.instance.id", env::var("REPLICA")?)
        .set("auto.offset.reset", "earliest")
        .set("enable.auto.commit", "false")
        .create()?;
    consumer.subscribe(&[&env::var("TOPIC")?])?;
    loop {
        match consumer.recv().await {
            Ok(message) => {
                ledger.process(kafka::delivery_of(&message)).await?;
                consumer.commit_message(&message, CommitMode::Async)?;
            }
            // The client recovers from these errors, which include an exceeded poll interval.
            Err(KafkaError::MessageConsumption(error)) => eprintln!("Kafka: {error}"),
            Err(fatal) => return Err(fatal.into()),
        }
    }
}
