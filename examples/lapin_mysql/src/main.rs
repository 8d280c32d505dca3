//! Books payments from RabbitMQ in MySQL, with a lapin loop. It reads `AMQP_URL`, `QUEUE` and `DATABASE_URL`.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", features = ["amqp", "sqlx"] }
//! futures-util = "0.3"
//! lapin = "4"
//! serde = { version = "1", features = ["derive"] }
//! sqlx = { version = "0.8", features = ["mysql", "runtime-tokio"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! tracing-subscriber = "0.3"
//! ```

use std::env;

use anyhow::{Result, bail};
use einmal_app::{Consumer, Json, Processor, Service, State, Steps, amqp, handler, step_table, store};
use futures_util::StreamExt;
use lapin::options::QueueDeclareOptions;
use lapin::{Connection, ConnectionProperties};
use sqlx::{MySqlConnection, MySqlPool};

#[derive(serde::Deserialize)]
struct Payment {
    id: String,
    account: String,
    cents: i64,
}

async fn book(tx: &mut MySqlConnection, payment: Payment) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO ledger (payment, account, cents) VALUES (?, ?, ?)");
    insert.bind(payment.id).bind(payment.account).bind(payment.cents).execute(tx).await?;
    Ok(())
}

async fn handle(Json(payment): Json<Payment>, State(pool): State<MySqlPool>, steps: Steps) -> Result<()> {
    steps.transaction(&pool, "book", |tx| Box::pin(book(tx, payment))).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let pool = MySqlPool::connect(&env::var("DATABASE_URL")?).await?;
    let schema = "CREATE TABLE IF NOT EXISTS ledger (payment TEXT, account TEXT, cents BIGINT)";
    sqlx::query(schema).execute(&pool).await?;
    step_table::create(&pool).await?;
    // The directory must persist. Several replicas need a shared store instead.
    let store = store::sled("ledger-store").await?;
    let (payments, ledger) = Consumer::from_loop("ledger");
    let service = Service::builder(store).consume(payments.id_at("/id"), handler(handle).with_state(pool));
    let (_, running) = service.start().await?;
    running.run_until(consume(ledger)).await?
}

async fn consume(ledger: Processor) -> Result<()> {
    let queue = env::var("QUEUE")?;
    let connection = Connection::connect(&env::var("AMQP_URL")?, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    let durable = QueueDeclareOptions { durable: true, ..Default::default() };
    channel.queue_declare(queue.as_str().into(), durable, Default::default()).await?;
    channel.basic_qos(5, Default::default()).await?;
    let (options, arguments) = Default::default();
    let mut messages = channel.basic_consume(queue.as_str().into(), "".into(), options, arguments).await?;
    while let Some(message) = messages.next().await {
        let mut message = message?;
        ledger.process(amqp::delivery_of(queue.as_str(), &mut message)).await?;
        message.ack(Default::default()).await?;
    }
    bail!("the broker has cancelled the consumer")
}
