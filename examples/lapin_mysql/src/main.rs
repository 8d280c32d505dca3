//! Books payments from RabbitMQ in MySQL, with a lapin loop. It reads `AMQP_URL`, `QUEUE` and `DATABASE_URL`.
//! To log in to MySQL 8 or later, sqlx also needs a TLS feature or `mysql-rsa`.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", default-features = false, features = ["amqp", "sled", "sqlx-0_9"] }
//! futures-util = "0.3"
//! lapin = "4"
//! serde = { version = "1", features = ["derive"] }
//! sqlx = { version = "0.9", features = ["mysql", "runtime-tokio", "tls-rustls-ring-native-roots"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread", "signal", "time"] }
//! tracing-subscriber = "0.3"
//! ```

use std::env::var;

use anyhow::Result;
use einmal_app::{Consumer, Json, Processor, Service, State, Steps, amqp, handler, store};
use futures_util::TryStreamExt;
use lapin::{Connection, ConnectionProperties, options::QueueDeclareOptions};
use sqlx::{MySqlConnection, MySqlPool};
use tokio::signal::{ctrl_c, unix};

#[derive(serde::Deserialize)]
struct Payment {
    id: String,
    account: String,
    cents: i64,
}

// Write through `tx`, not the pool: only `tx` is committed together with the message's ID.
async fn book(tx: &mut MySqlConnection, payment: Payment) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO ledger (payment, account, cents) VALUES (?, ?, ?)");
    insert.bind(payment.id).bind(payment.account).bind(payment.cents).execute(tx).await.map(drop)
}

// Return every error: after `Ok`, the message counts as handled, and a resend is skipped.
async fn handle(Json(payment): Json<Payment>, State(pool): State<MySqlPool>, steps: Steps) -> Result<()> {
    Ok(steps.transaction(&pool, "book", |tx| Box::pin(book(tx, payment))).await?)
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let pool = MySqlPool::connect(&var("DATABASE_URL")?).await?;
    let schema = "CREATE TABLE IF NOT EXISTS ledger (payment TEXT, account TEXT, cents BIGINT)";
    sqlx::query(schema).execute(&pool).await?;
    einmal_app::step_table::create(&pool).await?;
    let (payments, ledger) = Consumer::from_loop("ledger");
    // Without `unordered`, the whole queue would wait behind a failing payment.
    let payments = payments.id_at("/id").unordered();
    // The directory must persist. Several replicas need a shared store instead.
    let service = Service::builder(store::sled("ledger-store").await?);
    let (_, running) = service.consume(payments, handler(handle).with_state(pool)).start().await?;
    running.run_until(until_signal(&ledger)).await?
}

async fn until_signal(ledger: &Processor) -> Result<()> {
    let mut terminate = unix::signal(unix::SignalKind::terminate())?;
    let reconnect = async {
        loop {
            // Only the errors of lapin are worth another connection.
            if let Err(error) = consume(ledger).await {
                eprintln!("RabbitMQ: {}", error.downcast::<lapin::Error>()?);
            }
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
    };
    tokio::select! { end = reconnect => end, _ = terminate.recv() => Ok(()), end = ctrl_c() => Ok(end?) }
}

async fn consume(ledger: &Processor) -> Result<()> {
    let queue = var("QUEUE")?;
    let durable = QueueDeclareOptions { durable: true, ..Default::default() };
    let connection = Connection::connect(&var("AMQP_URL")?, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    channel.queue_declare(queue.as_str().into(), durable, Default::default()).await?;
    channel.basic_qos(5, Default::default()).await?;
    let options = Default::default();
    let arguments = Default::default();
    let mut messages = channel.basic_consume(queue.as_str().into(), "".into(), options, arguments).await?;
    while let Some(mut message) = messages.try_next().await? {
        ledger.process(amqp::delivery_of(queue.as_str(), &mut message)).await?;
        message.ack(Default::default()).await?;
    }
    Ok(())
}
