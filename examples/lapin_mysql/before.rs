//! Books payments from RabbitMQ in MySQL, with a lapin loop. It reads `AMQP_URL`, `QUEUE` and `DATABASE_URL`.

use std::env::var;

use anyhow::Result;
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

async fn book(tx: &mut MySqlConnection, payment: Payment) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO ledger (payment, account, cents) VALUES (?, ?, ?)");
    insert.bind(payment.id).bind(payment.account).bind(payment.cents).execute(tx).await.map(drop)
}

async fn handle(payload: &[u8], pool: &MySqlPool) -> Result<()> {
    let payment = serde_json::from_slice(payload)?;
    let mut tx = pool.begin().await?;
    book(&mut tx, payment).await?;
    Ok(tx.commit().await?)
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let pool = MySqlPool::connect(&var("DATABASE_URL")?).await?;
    let schema = "CREATE TABLE IF NOT EXISTS ledger (payment TEXT, account TEXT, cents BIGINT)";
    sqlx::query(schema).execute(&pool).await?;
    until_signal(&pool).await
}

async fn until_signal(pool: &MySqlPool) -> Result<()> {
    let mut terminate = unix::signal(unix::SignalKind::terminate())?;
    let reconnect = async {
        loop {
            // Only the errors of lapin are worth another connection.
            if let Err(error) = consume(pool).await {
                eprintln!("RabbitMQ: {}", error.downcast::<lapin::Error>()?);
            }
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
    };
    tokio::select! { end = reconnect => end, _ = terminate.recv() => Ok(()), end = ctrl_c() => Ok(end?) }
}

async fn consume(pool: &MySqlPool) -> Result<()> {
    let queue = var("QUEUE")?;
    let durable = QueueDeclareOptions { durable: true, ..Default::default() };
    let connection = Connection::connect(&var("AMQP_URL")?, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    channel.queue_declare(queue.as_str().into(), durable, Default::default()).await?;
    channel.basic_qos(5, Default::default()).await?;
    let options = Default::default();
    let arguments = Default::default();
    let mut messages = channel.basic_consume(queue.as_str().into(), "".into(), options, arguments).await?;
    while let Some(message) = messages.try_next().await? {
        handle(&message.data, pool).await?;
        message.ack(Default::default()).await?;
    }
    Ok(())
}
