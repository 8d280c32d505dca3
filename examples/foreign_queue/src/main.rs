//! Applies each order's events from another team's RabbitMQ queue to PostgreSQL, once and in order.
//!
//! - The events have no message ID, so `order_id` and `version` form one.
//! - The routing key does not name the order, so the field `order_id` is the ordering key.
//! - An order waits for its dead letter. Fix the cause and run `einmal redrive`, or skip the event with `einmal archive`.
//!   Other orders continue. An event without `order_id` or `version` holds nothing.
//! - One replica reads the queue at a time, and the others stand by.
//! - An event that was overtaken anyway is dead-lettered, so that you notice. Repair its order, and archive the event.
//!
//! Set `AMQP_URL`, `DATABASE_URL` and optionally `QUEUE`.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", features = ["amqp", "postgres-tls", "sqlx-0_9"] }
//! serde = { version = "1", features = ["derive"] }
//! sqlx = { version = "0.9", features = ["postgres", "runtime-tokio", "tls-rustls-ring-native-roots"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! ```

use einmal_app::amqp::Queues;
use einmal_app::postgres::reject_bad_data;
use einmal_app::{Failure, Json, RabbitMq, Service, handler, store};
use sqlx::{PgPool, PgTransaction};

// The lock lets replicas start concurrently.
const SCHEMA: &str = "SELECT pg_advisory_xact_lock(hashtext('orders schema'));
    CREATE TABLE IF NOT EXISTS public.orders (
        order_id bigint PRIMARY KEY, version bigint NOT NULL,
        status text NOT NULL CONSTRAINT known_status CHECK (status IN ('placed', 'paid', 'shipped')));
    CREATE TABLE IF NOT EXISTS public.order_history (
        position bigserial, order_id bigint, version bigint, status text NOT NULL,
        PRIMARY KEY (order_id, version))";

#[derive(serde::Deserialize)]
struct OrderEvent {
    order_id: i64,
    version: i64,
    status: String,
}

// Write through `tx`, not the pool: only `tx` is committed together with the message's ID.
async fn apply(Json(event): Json<OrderEvent>, tx: &mut PgTransaction<'static>) -> Result<(), Failure> {
    let record = "INSERT INTO public.order_history (order_id, version, status) VALUES ($1, $2, $3)
                  ON CONFLICT DO NOTHING";
    let record = sqlx::query(record).bind(event.order_id).bind(event.version).bind(&event.status);
    // A duplicate gets here once its ID has expired, and must not be mistaken for an overtaken event.
    if record.execute(&mut **tx).await?.rows_affected() == 0 {
        return Ok(());
    }

    // Einmal keeps the order of arrival, and does not sort by `version`.
    let update = "INSERT INTO public.orders VALUES ($1, $2, $3) ON CONFLICT (order_id)
                  DO UPDATE SET version = $2, status = $3 WHERE orders.version < $2";
    let update = sqlx::query(update).bind(event.order_id).bind(event.version).bind(&event.status);
    if update.execute(&mut **tx).await?.rows_affected() == 0 {
        return Err(Failure::reject("a later version was applied first"));
    }
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    sqlx::raw_sql(SCHEMA).execute(&pool).await?;

    let queue = std::env::var("QUEUE").unwrap_or_else(|_| "order-events".into());
    let events = RabbitMq::from_env()?
        .subscribe(&queue, "orders")
        // `declare()` would fail on the other team's queue. This creates only the DLQ and the delay queues, so their
        // queue can be of any type.
        .declare_as(Queues::quorum().only_beside())
        // `order_id` alone would make an order's second event a conflict with its first.
        .id_from_fields(["/order_id", "/version"])
        .order_by_field("/order_id");
    // Don't retry data that PostgreSQL can't store, or that violates the constraint listed here.
    let handler = handler(apply).classify(reject_bad_data(&["known_status"]));
    Service::builder(store::inbox(pool).await?).consume(events, handler).run().await
}
