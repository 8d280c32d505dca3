//! Writes each payment exactly once through two service objects, which hold their own pools and transactions, and then
//! sends a receipt. The objects are in `services.rs`. Set `AMQP_URL` and `DATABASE_URL`.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", default-features = false, features = ["amqp", "sled"] }
//! serde = { version = "1", features = ["derive"] }
//! sqlx = { version = "0.9", features = ["postgres", "runtime-tokio", "tls-rustls-ring-native-roots"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! tracing-subscriber = "0.3"
//! ```

mod services;

use std::env::var;

use einmal_app::amqp::lapin::{Connection, options::QueueDeclareOptions};
use einmal_app::{Json, Message, RabbitMq, Sender, Service, State, Steps, handler, store};
use services::{Ledger, Loyalty, SCHEMA};
use sqlx::PgPool;

#[derive(serde::Deserialize)]
struct Payment {
    account: String,
    cents: i64,
}

async fn pay(
    Json(Payment { account, cents }): Json<Payment>,
    State((ledger, loyalty, receipts)): State<(Ledger, Loyalty, String)>,
    steps: Steps,
    out: Sender,
) -> anyhow::Result<()> {
    let entry = steps.run("book", async |step| ledger.book(step.key(), &account, cents).await).await?;
    let points = steps.run("award", async |step| loyalty.award(step.key(), &account, cents).await).await?;
    out.send(Message::to(receipts).json(&(entry, points))?)?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let url = var("DATABASE_URL")?;
    let ledger = Ledger(PgPool::connect(&url).await?);
    let loyalty = Loyalty(PgPool::connect(&url).await?);
    sqlx::raw_sql(SCHEMA).execute(&ledger.0).await?;

    let queue = var("QUEUE").unwrap_or_else(|_| "payments".into());
    let receipts = format!("{queue}.receipts");
    declare(&receipts).await?;
    let rabbitmq = RabbitMq::from_env()?;
    let payments = rabbitmq.subscribe(&queue, &queue).declare().id_at("/id");
    // sled needs a persistent volume, and serves one replica.
    Service::builder(store::sled("service-objects-store").await?)
        .consume(payments, handler(pay).with_state((ledger, loyalty, receipts.clone())))
        .destination(&receipts, rabbitmq.destination(&receipts)?)
        .run()
        .await
}

/// Creates the queue of receipts, as its consumer would.
async fn declare(queue: &str) -> anyhow::Result<()> {
    let connection = Connection::connect(&var("AMQP_URL")?, Default::default()).await?;
    let durable = QueueDeclareOptions { durable: true, ..Default::default() };
    connection.create_channel().await?.queue_declare(queue.into(), durable, Default::default()).await?;
    Ok(connection.close(200, "declared".into()).await?)
}
