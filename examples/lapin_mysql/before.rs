//! Books payments from RabbitMQ in MySQL, with a lapin loop. It reads `AMQP_URL`, `QUEUE` and `DATABASE_URL`.

use std::env;

use anyhow::{Result, bail};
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

async fn handle(payload: &[u8], pool: &MySqlPool) -> Result<()> {
    let payment = serde_json::from_slice(payload)?;
    let mut tx = pool.begin().await?;
    book(&mut tx, payment).await?;
    tx.commit().await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let pool = MySqlPool::connect(&env::var("DATABASE_URL")?).await?;
    let schema = "CREATE TABLE IF NOT EXISTS ledger (payment TEXT, account TEXT, cents BIGINT)";
    sqlx::query(schema).execute(&pool).await?;
    consume(pool).await
}

async fn consume(pool: MySqlPool) -> Result<()> {
    let queue = env::var("QUEUE")?;
    let connection = Connection::connect(&env::var("AMQP_URL")?, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    let durable = QueueDeclareOptions { durable: true, ..Default::default() };
    channel.queue_declare(queue.as_str().into(), durable, Default::default()).await?;
    channel.basic_qos(5, Default::default()).await?;
    let (options, arguments) = Default::default();
    let mut messages = channel.basic_consume(queue.as_str().into(), "".into(), options, arguments).await?;
    while let Some(message) = messages.next().await {
        let message = message?;
        handle(&message.data, &pool).await?;
        message.ack(Default::default()).await?;
    }
    bail!("the broker has cancelled the consumer")
}
