//! Keeps a PostgreSQL table at the newest version of each item's stock, and publishes every low stock that it writes.
//! The changes come from Kafka, keyed by SKU. They have no ID, and can be stale.
//!
//! - The SKU and the version together are the message ID, so a corrected change needs a new version.
//! - The upsert compares versions. Deduplication can't recognize a stale change, because its ID is new.
//! - Order therefore doesn't matter, so a newer version may overtake a change that waits for a retry, and a redrive
//!   can't restore an old stock. Neither holds for changes such as "add 5".
//! - A row that the table refuses is dead-lettered immediately, instead of being retried for 18 hours.
//! - The event goes through the outbox, so it is committed with the row. It can arrive twice, but under one
//!   `message-id`.
//!
//! Set `DATABASE_URL`, `KAFKA_BROKERS`, `KAFKA_GROUP_ID`, `CHANGES_TOPIC` and `LOW_STOCK_TOPIC`. Both topics must exist.
//! You can run several replicas.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", features = ["kafka", "postgres-tls", "sqlx-0_9"] }
//! serde = { version = "1", features = ["derive"] }
//! sqlx = { version = "0.9", features = ["postgres", "runtime-tokio", "tls-rustls-ring-native-roots"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! ```

use anyhow::Context;
use einmal_app::postgres::reject_bad_data;
use einmal_app::{DurableRetries, Json, Kafka, Message, Sender, Service, State, handler, store};
use sqlx::PgTransaction;
use sqlx::postgres::PgPoolOptions;

const LOW_STOCK: i32 = 10;

// Move this into your migrations. The lock lets several replicas start concurrently.
const SCHEMA: &str = "SELECT pg_advisory_xact_lock(hashtext('stock'));
    CREATE TABLE IF NOT EXISTS public.stock (
        sku text PRIMARY KEY,
        version bigint NOT NULL,
        quantity integer NOT NULL CONSTRAINT stock_quantity_check CHECK (quantity >= 0)
    )";

// One statement compares and writes. A `SELECT` before an `UPDATE` would race with a retry or a redrive.
const UPSERT: &str = "INSERT INTO public.stock (sku, version, quantity) VALUES ($1, $2, $3)
    ON CONFLICT (sku) DO UPDATE SET version = excluded.version, quantity = excluded.quantity
    WHERE stock.version < excluded.version";

#[derive(serde::Deserialize, serde::Serialize)]
struct Change {
    sku: String,
    version: i64,
    quantity: i32,
}

async fn apply(
    Json(change): Json<Change>,
    State(low_stock): State<String>,
    out: Sender,
    tx: &mut PgTransaction<'static>,
) -> anyhow::Result<()> {
    let upsert = sqlx::query(UPSERT).bind(&change.sku).bind(change.version).bind(change.quantity);
    // Return the error itself, not its text, so that `reject_bad_data` can read its code.
    let is_newest = upsert.execute(&mut **tx).await?.rows_affected() == 1;
    // A stale change is not an error, but it must not publish a stock that is no longer low.
    if is_newest && change.quantity < LOW_STOCK {
        out.send(Message::to(low_stock).in_order_of(&change.sku).json(&change)?)?;
    }
    Ok(())
}

fn variable(name: &str) -> anyhow::Result<String> {
    std::env::var(name).with_context(|| format!("set {name}"))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let pool = PgPoolOptions::new().max_connections(20).connect(&variable("DATABASE_URL")?).await?;
    sqlx::raw_sql(SCHEMA).execute(&pool).await?;

    let kafka = Kafka::from_env()?;
    let low_stock = variable("LOW_STOCK_TOPIC")?;
    let changes = kafka
        .subscribe(variable("CHANGES_TOPIC")?, &variable("KAFKA_GROUP_ID")?)
        // A resend with other bytes is dead-lettered as a conflict. If it has a new timestamp, set `fingerprint`.
        .id_from_fields(["/sku", "/version"])
        // The items of one partition run concurrently, so a locked row delays only its own item.
        .order_by_key()
        .durable_retries(DurableRetries::default().overtake(true));
    // Don't retry data that PostgreSQL can't store, or that violates the constraint listed here.
    // A change has the whole quantity, so no retry can satisfy this constraint. With "subtract 5", don't name it.
    let apply =
        handler(apply).with_state(low_stock.clone()).classify(reject_bad_data(&["stock_quantity_check"]));
    Service::builder(store::inbox(pool).await?)
        .consume(changes, apply)
        .destination(&low_stock, kafka.destination(&low_stock)?)
        .run()
        .await
}
