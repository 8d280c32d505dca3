//! Books each payment in the topic `sales` once and sends its receipt. Set `DATABASE_URL` and `KAFKA_BROKERS`.

use einmal_app::{Json, Kafka, Message, Sender, Service, State, handler, store};
use sqlx::{PgPool, PgTransaction};

#[derive(serde::Deserialize)]
struct Payment {
    id: String,
    account: i64,
    cents: i64,
}

/// The table is `ledger (account bigint, cents bigint)`.
async fn record(
    Json(payment): Json<Payment>,
    State(fee): State<i64>,
    out: Sender,
    tx: &mut PgTransaction<'static>,
) -> anyhow::Result<()> {
    let insert = sqlx::query("INSERT INTO ledger VALUES ($1, $2)");
    insert.bind(payment.account).bind(payment.cents - fee).execute(&mut **tx).await?;
    out.send(Message::to("receipts").json(&payment.id)?)?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    let kafka = Kafka::from_env()?;
    let payments = kafka.topic("sales").group("sales-ledger").id_at("/id").order_by_key();
    Service::builder(store::inbox(pool).await?)
        .consume(payments, handler(record).with_state(25_i64))
        .destination("receipts", kafka.destination("receipts")?)
        .serve_ops("0.0.0.0:9464")
        .run()
        .await
}
