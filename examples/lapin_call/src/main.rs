//! Wraps one call of a plain lapin loop in `Idempotent`. It reads `AMQP_URL`, `QUEUE` and, optionally, `MAX_ATTEMPTS`.
//!
//! With `DELIVERY_LIMIT`, it declares a quorum queue with that limit. Choose one far above `MAX_ATTEMPTS`, because the
//! broker also counts crashes and outages of the store.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", default-features = false, features = ["sled"] }
//! futures-util = "0.3"
//! lapin = "4"
//! serde_json = "1"
//! tokio = { version = "1", features = ["fs", "io-util", "macros", "rt-multi-thread", "time"] }
//! tracing-subscriber = "0.3"
//! ```

use std::{collections::HashMap, env::var};

use anyhow::{Context, Result, bail};
use einmal_app::{CallError, Idempotent, store};
use futures_util::{FutureExt, TryStreamExt};
use lapin::options::{BasicNackOptions, BasicRejectOptions, ExchangeDeclareOptions, QueueDeclareOptions};
use lapin::{Channel, Connection, ExchangeKind, types::AMQPValue, types::FieldTable};
use tokio::{fs::File, io::AsyncWriteExt, time::sleep};

// The file stands for a payment service. Pass `id` to a real one as its idempotency key, because the work runs again
// if the process dies before the outcome is stored.
async fn charge(id: &str, payment: &serde_json::Value) -> Result<()> {
    let cents = payment.get("cents").and_then(|cents| cents.as_u64()).context("the amount is invalid")?;
    eprintln!("charging {id}");
    let mut file = File::options().create(true).append(true).open("charges.log").await?;
    file.write_all(format!("{id} {cents}\n").as_bytes()).await?;
    file.flush().await?;
    Ok(file.sync_data().await?)
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    // The directory must persist. Several replicas need a shared store instead.
    let once = Idempotent::scoped(store::sled("charges-store").await?, "charges")?;
    let max_attempts: u32 = var("MAX_ATTEMPTS").map_or(Ok(100), |max| max.parse())?;
    let connection = Connection::connect(&var("AMQP_URL")?, Default::default()).await?;
    let mut messages = subscribe(&connection.create_channel().await?, &var("QUEUE")?).await?;
    // The wrapper counts no attempts. These counts start again after a restart.
    let mut failures = HashMap::<String, u32>::new();
    while let Some(message) = messages.try_next().await? {
        let payment: serde_json::Value = serde_json::from_slice(&message.data).unwrap_or_default();
        // An empty ID is refused, whereas any other constant would make such messages duplicates of each other.
        let id = payment.get("id").and_then(|id| id.as_str()).unwrap_or_default();
        let result = once.call(id, &message.data, || charge(id, &payment)).await;
        // Only the work's own failures count, so that an outage of the store dead-letters nothing.
        let failed = failures.remove(id).unwrap_or(0) + u32::from(matches!(result, Err(CallError::Work(_))));
        match result.as_ref().map_err(|error| (error, error.retry_after())) {
            // `AlreadyDone` is an earlier success whose result is unavailable.
            Ok(()) | Err((CallError::AlreadyDone, _)) => _ = message.ack(Default::default()).await?,
            Err((error, _)) if error.is_fatal() => bail!("{error}"),
            Err((error, Some(delay))) if failed < max_attempts => {
                eprintln!("requeueing {id:?}: {error}");
                failures.insert(id.to_owned(), failed);
                // Other messages continue meanwhile.
                let requeue = BasicNackOptions { requeue: true, multiple: false };
                tokio::spawn(sleep(delay).then(move |()| async move { message.nack(requeue).await }));
            }
            Err((error, _)) => {
                eprintln!("dead-lettering {id:?}: {error}");
                message.reject(BasicRejectOptions { requeue: false }).await?;
            }
        }
    }
    bail!("RabbitMQ cancelled the consumer")
}

// Without a dead-letter exchange, RabbitMQ would discard a message that is rejected or exceeds the delivery limit.
async fn subscribe(channel: &Channel, queue: &str) -> Result<lapin::Consumer> {
    let dead = &*format!("{queue}.dead");
    let none = FieldTable::default;
    let durable = ExchangeDeclareOptions { durable: true, ..Default::default() };
    channel.exchange_declare(dead.into(), ExchangeKind::Fanout, durable, none()).await?;
    let durable = QueueDeclareOptions { durable: true, ..Default::default() };
    channel.queue_declare(dead.into(), durable, none()).await?;
    channel.queue_bind(dead.into(), dead.into(), "".into(), Default::default(), none()).await?;
    let mut arguments = none();
    arguments.insert("x-dead-letter-exchange".into(), AMQPValue::LongString(dead.into()));
    if let Ok(limit) = var("DELIVERY_LIMIT") {
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(limit.parse()?));
    }
    channel.queue_declare(queue.into(), durable, arguments).await?;
    channel.basic_qos(100, Default::default()).await?;
    Ok(channel.basic_consume(queue.into(), "".into(), Default::default(), none()).await?)
}
