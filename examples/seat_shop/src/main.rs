//! Reserves a seat with `POST /reservations`, and releases it after ten minutes, unless its payment has reached Kafka
//! by then.
//!
//! - **The timer is a delayed job whose queue follows the payments.** After downtime or during a backlog, a due timer
//!   waits for the payments that came before it. Without `follows`, it would release seats that were paid in time.
//! - **The timer's ordering key is that of its payment.** A payment that is retried or dead-lettered therefore keeps
//!   only its own seat reserved, until it succeeds or you archive it. A dead letter without a readable `id` or
//!   `reservation` keeps no seat.
//! - **A payment does not cancel the timer.** The timer always runs, and reads the reservation's status.
//! - **"In time" means that the payment was in Kafka when the timer was due.** If its producer can lag, show customers
//!   a shorter time than `HOLD`. A later payment gets the seat if the timer has not run yet. Otherwise it is marked
//!   with `needs_refund`, as is a second payment for one reservation. This program does not make those refunds.
//! - **While Kafka is unreachable, no seat is released**, because a payment could be waiting there.
//! - **The table recognizes late duplicates of a payment**, because Einmal forgets an ID after eight days.
//!
//! Set `DATABASE_URL`, `KAFKA_BROKERS`, `KAFKA_GROUP_ID`, `PAYMENTS_TOPIC` and `LISTEN`. Add a customer with
//! `INSERT INTO customers VALUES ('ada', sha256('a long random token'))`. You can run several replicas.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", features = ["api", "kafka", "postgres-tls", "sqlx-0_9"] }
//! serde = { version = "1", features = ["derive"] }
//! sqlx = { version = "0.9", features = ["postgres", "runtime-tokio", "tls-rustls-ring-native-roots"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! ```

use std::time::Duration;

use anyhow::Context;
use einmal_app::api::{self, Api, Out, Tx};
use einmal_app::axum::extract::{Extension, Request, State};
use einmal_app::axum::{Router, http::StatusCode, middleware::map_request_with_state, routing::post};
use einmal_app::postgres::reject_bad_data;
use einmal_app::{Consumer, Job, Jobs, Json, Kafka, Service, handler, store};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, PgTransaction};

const HOLD: Duration = Duration::from_mins(10);

// Move this into your migrations. The lock lets several replicas start concurrently.
const SCHEMA: &str = "SELECT pg_advisory_xact_lock(hashtext('seat shop'));
    CREATE TABLE IF NOT EXISTS public.customers (name text PRIMARY KEY, token_hash bytea NOT NULL UNIQUE);
    CREATE TABLE IF NOT EXISTS public.reservations (
        id bigserial PRIMARY KEY, seat bigint NOT NULL, customer text NOT NULL,
        status text NOT NULL DEFAULT 'held'
    );
    CREATE UNIQUE INDEX IF NOT EXISTS taken_seats ON public.reservations (seat) WHERE status <> 'released';
    CREATE TABLE IF NOT EXISTS public.payments (
        id text PRIMARY KEY, reservation bigint NOT NULL,
        cents bigint NOT NULL CONSTRAINT positive_amount CHECK (cents > 0),
        needs_refund boolean NOT NULL DEFAULT false
    )";

#[derive(Clone)]
struct Customer(String);

#[derive(serde::Deserialize)]
struct Choice {
    seat: i64,
}

#[derive(serde::Deserialize)]
struct Payment {
    id: String,
    reservation: i64,
    /// A real shop also compares this with the seat's price.
    cents: i64,
}

async fn authenticate(State(pool): State<PgPool>, mut request: Request) -> api::Result<Request> {
    let header = request.headers().get("authorization");
    let token = header.and_then(|header| header.as_bytes().strip_prefix(b"Bearer "));
    let find = sqlx::query_scalar("SELECT name FROM customers WHERE token_hash = sha256($1)").bind(token);
    let name = find.fetch_optional(&pool).await?.ok_or(api::Error::respond(StatusCode::UNAUTHORIZED))?;
    request.extensions_mut().insert(Customer(name));
    Ok(request)
}

/// Responds with the ID of the reservation, which its payment must name.
async fn reserve(
    State(timers): State<Jobs>,
    Extension(Customer(customer)): Extension<Customer>,
    out: Out,
    mut tx: Tx<PgTransaction<'static>>,
    Json(choice): Json<Choice>,
) -> api::Result<(StatusCode, Json<i64>)> {
    let sql = "INSERT INTO reservations (seat, customer) VALUES ($1, $2) ON CONFLICT DO NOTHING RETURNING id";
    let insert = sqlx::query_scalar::<_, i64>(sql).bind(choice.seat).bind(&customer);
    let Some(id) = insert.fetch_optional(&mut **tx).await? else {
        // A 409 would tell the client that its request is still in flight.
        return Err(api::Error::respond((StatusCode::GONE, "the seat is taken")));
    };
    // `order_by_field` reads the number 7 as the key "7".
    let key = id.to_string();
    let timer = Job::json(&key, &id)?.ordering_key(key).after(HOLD);
    // Don't call `timers.enqueue`, which would store the timer even if `tx` is rolled back.
    out.send(timers.message(timer)?)?;
    Ok((StatusCode::CREATED, Json(id)))
}

async fn pay(Json(payment): Json<Payment>, tx: &mut PgTransaction<'static>) -> anyhow::Result<()> {
    let Payment { id, reservation, cents } = payment;
    let sql = "INSERT INTO payments (id, reservation, cents) VALUES ($1, $2, $3) ON CONFLICT DO NOTHING";
    let insert = sqlx::query(sql).bind(&id).bind(reservation).bind(cents);
    if insert.execute(&mut **tx).await?.rows_affected() == 0 {
        return Ok(());
    }
    // A late payment can run concurrently with the timer. Both update only a held reservation, so only one succeeds.
    let sql = "UPDATE reservations SET status = 'paid' WHERE id = $1 AND status = 'held'";
    if sqlx::query(sql).bind(reservation).execute(&mut **tx).await?.rows_affected() == 0 {
        let sql = "UPDATE payments SET needs_refund = true WHERE id = $1";
        sqlx::query(sql).bind(&id).execute(&mut **tx).await?;
    }
    Ok(())
}

async fn release(Json(reservation): Json<i64>, tx: &mut PgTransaction<'static>) -> anyhow::Result<()> {
    let sql = "UPDATE reservations SET status = 'released' WHERE id = $1 AND status = 'held'";
    sqlx::query(sql).bind(reservation).execute(&mut **tx).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let var = |name: &str| std::env::var(name).with_context(|| format!("{name} is not set"));
    let pool = PgPoolOptions::new().max_connections(20).connect(&var("DATABASE_URL")?).await?;
    sqlx::raw_sql(SCHEMA).execute(&pool).await?;
    let store = store::inbox(pool.clone()).await?;
    // Keep this name: the waiting timers belong to it.
    let timers = Jobs::builder(store.clone(), "seat-timers").build()?;

    let api = Api::new(Router::new().route("/reservations", post(reserve)).with_state(timers.clone()))
        .layer(map_request_with_state(pool, authenticate))
        .scope(|request| request.extensions.get().map(|Customer(name)| name.clone()));
    let payments = Kafka::from_env()?
        .subscribe(var("PAYMENTS_TOPIC")?, &var("KAFKA_GROUP_ID")?)
        .scope("payments")
        .id_at("/id")
        .order_by_field("/reservation");
    Service::builder(store)
        .api_in_tx(api)
        // Don't retry data that PostgreSQL can't store, or that violates the constraint listed here.
        .consume(payments, handler(pay).classify(reject_bad_data(&["positive_amount"])))
        .consume(Consumer::jobs(&timers).follows("payments"), handler(release))
        .serve(var("LISTEN")?, Router::new())
        .run()
        .await
}
