//! Books each payment once and sends its receipt. It needs no server but the broker: set `KAFKA_BROKERS`.

use einmal_app::{Json, Message, Sender, Service, SledTx, handler, store};

#[derive(serde::Deserialize)]
struct Payment {
    id: String,
    account: i64,
    cents: i64,
}

// Return every error: after `Ok`, the message counts as handled, and a resend is skipped.
async fn record(Json(payment): Json<Payment>, out: Sender, tx: &mut SledTx) -> anyhow::Result<()> {
    tx.append("ledger", format!("{} {}", payment.account, payment.cents))?;
    out.send(Message::to("receipts").json(&payment.id)?)?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let broker = einmal_app::Kafka::from_env()?;
    // sled needs a persistent volume, and serves one replica.
    Service::builder(store::sled("ledger-store").await?)
        .consume(broker.subscribe("payments", "ledger").id_at("/id").order_by_key(), handler(record))
        // The topic must exist. A receipt is published once its transaction has committed.
        .destination("receipts", broker.destination("receipts")?)
        .serve_ops("0.0.0.0:9464") // Probes and metrics.
        .run()
        .await
}
