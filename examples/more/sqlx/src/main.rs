//! An example Kafka worker that adds each payment to a balance once. It writes with sqlx, through the service's own
//! connection pool.
//!
//! ```text
//! eval "$(cargo xtask services up --only kafka,postgres)"
//! cargo run -p einmal-examples --bin kafka_worker -- produce --topic deposits --create --count 10000 --repeats 30
//! cargo run -p einmal-sqlx-example    # an argument replaces the topic `deposits`; Ctrl-C stops it
//! ```

use anyhow::{Context as _, Result};
use einmal_app::{Json, Kafka, Service, handler, store};
use sqlx::{PgPool, PgTransaction};

const CREATE_TABLE: &str =
    "CREATE TABLE IF NOT EXISTS public.balances (account int8 PRIMARY KEY, cents int8, payments int8)";
const ADD_PAYMENT: &str = "INSERT INTO public.balances AS b VALUES ($1, $2, 1)
    ON CONFLICT (account) DO UPDATE SET cents = b.cents + $2, payments = b.payments + 1";

#[derive(serde::Deserialize)]
struct Payment {
    account: i64,
    cents: i64,
}

async fn add(Json(payment): Json<Payment>, tx: &mut PgTransaction<'static>) -> Result<()> {
    sqlx::query(ADD_PAYMENT).bind(payment.account).bind(payment.cents).execute(&mut **tx).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let database = std::env::var("EINMAL_POSTGRES_URL").context("EINMAL_POSTGRES_URL is not set")?;
    let topic = std::env::args().nth(1).unwrap_or_else(|| "deposits".to_owned());
    let pool = PgPool::connect(&database).await?;
    sqlx::query(CREATE_TABLE).execute(&pool).await?;

    let payments =
        Kafka::from_env()?.topic(&topic).group(format!("balances-of-{topic}")).id_at("/id").order_by_key();
    Service::builder(store::inbox(pool).await?).consume(payments, handler(add)).run().await
}
