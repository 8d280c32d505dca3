//! Handles the payments in a RabbitMQ queue, and skips duplicates. Set `AMQP_URL`.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", features = ["amqp"] }
//! serde = { version = "1", features = ["derive"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! ```

use einmal_app::{Json, RabbitMq, Service, handler, store};

#[derive(serde::Deserialize)]
struct Payment {
    id: String,
    cents: i64,
}

// A handler without a transaction can run twice if the process crashes.
// Return every error: after `Ok`, the message counts as handled, and a resend is skipped.
async fn book(Json(payment): Json<Payment>) -> anyhow::Result<()> {
    println!("booked {}: {} cents", payment.id, payment.cents);
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let queue = std::env::var("QUEUE").unwrap_or_else(|_| "payments".into());
    // A message is a duplicate if its field `id` is already in the store, which is a directory.
    // The second argument is the scope, in which message IDs are remembered.
    let payments = RabbitMq::from_env()?.subscribe(&queue, &queue).declare().id_at("/id");
    // sled needs a persistent volume, and serves one replica.
    Service::builder(store::sled("rabbitmq-store").await?).consume(payments, handler(book)).run().await
}
