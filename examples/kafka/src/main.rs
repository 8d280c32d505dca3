//! Handles the payments in the Kafka topic `payments`, and skips duplicates. Set `KAFKA_BROKERS`.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", features = ["kafka"] }
//! serde = { version = "1", features = ["derive"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! ```

use einmal_app::{Json, Kafka, Service, handler, store};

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
    // A message is a duplicate if its field `id` is already in the store, which is a directory.
    let payments = Kafka::from_env()?.subscribe("payments", "books").id_at("/id").order_by_key();
    // sled needs a persistent volume, and serves one replica.
    Service::builder(store::sled("kafka-store").await?).consume(payments, handler(book)).run().await
}
