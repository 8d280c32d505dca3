//! Takes a payment: `POST /orders` charges a card, inserts the order, and publishes an event, on several replicas.
//!
//! The charge is a step whose key goes to the provider, so a repeated call can't charge twice. The order, the event
//! and the response are then committed in one transaction. If a charge has been in doubt for 23 hours, the provider may
//! have forgotten the key, so retries get 500 until an operator has resolved the step.
//!
//! The response policy is the default. It replays a decline, but not a 500, so a retry finishes a request that failed
//! after its charge. `ResponsePolicy::Everything` would replay that 500, and leave the charge without an order.
//!
//! Only the provider's 402 is a decline. Its other refusals can be our fault, such as an outdated parameter. They are
//! logged, and the client gets a 424 that is not stored, so the same key works after the repair.
//!
//! After a 409, a 424, a 5xx or no response, the client must retry with the same `Idempotency-Key`, within the 8 days
//! for which keys are retained. **A client that gives up can leave a charge without an order.** Reconcile the provider's
//! charges with `orders.charge_id`, and refund the older ones that have no order.
//!
//! Set `DATABASE_URL`, `KAFKA_BROKERS`, `ORDERS_TOPIC`, `LISTEN`, and the provider's `CHARGES_URL` and
//! `CHARGES_SECRET`. Add a customer with `INSERT INTO customers VALUES ('ada', sha256('a long random token'))`.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", features = ["api", "kafka", "postgres-tls", "sqlx-0_9"] }
//! reqwest = { version = "0.13", features = ["json"] }
//! serde = { version = "1", features = ["derive"] }
//! serde_json = "1"
//! sqlx = { version = "0.9", features = ["postgres", "runtime-tokio", "tls-rustls-ring-native-roots"] }
//! thiserror = "2"
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! tracing = "0.1"
//! ```

use std::time::Duration;

use anyhow::Context;
use einmal_app::api::{self, Api, DoNotKeep, LazyTx, Out};
use einmal_app::axum::extract::{Extension, Request, State};
use einmal_app::axum::{Router, http::StatusCode, middleware::map_request_with_state, routing::post};
use einmal_app::{Failure, Json, Kafka, Message, Service, Step, Steps, store};
use serde_json::{Value, json};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, PgTransaction};

// The lock lets replicas start at the same time.
const SCHEMA: &str = "
    SELECT pg_advisory_xact_lock(hashtext('orders schema'));
    CREATE TABLE IF NOT EXISTS public.customers (name text PRIMARY KEY, token_hash bytea NOT NULL UNIQUE);
    CREATE TABLE IF NOT EXISTS public.orders (
        id bigserial PRIMARY KEY, customer text NOT NULL, item text NOT NULL, cents bigint NOT NULL,
        charge_id text NOT NULL UNIQUE
    )";

#[derive(Clone)]
struct App {
    client: reqwest::Client,
    charges_url: String,
    charges_secret: String,
    topic: String,
}

#[derive(Clone)]
struct Customer(String);

#[derive(serde::Deserialize)]
struct Order {
    item: String,
    /// A real shop looks the price up instead of trusting the client.
    cents: i64,
    /// The provider's token for the card.
    card: String,
}

#[derive(serde::Deserialize, serde::Serialize)]
struct Charge {
    id: String,
}

/// Has only the status, because the provider's response can quote the card.
#[derive(Debug, thiserror::Error)]
#[error("the provider refused the charge with {0}")]
struct Refused(u16);

async fn authenticate(State(pool): State<PgPool>, mut request: Request) -> api::Result<Request> {
    let header = request.headers().get("authorization");
    let token = header.and_then(|header| header.as_bytes().strip_prefix(b"Bearer "));
    let find = sqlx::query_scalar("SELECT name FROM customers WHERE token_hash = sha256($1)").bind(token);
    let name = find.fetch_optional(&pool).await?.ok_or(api::Error::respond(StatusCode::UNAUTHORIZED))?;
    request.extensions_mut().insert(Customer(name));
    Ok(request)
}

/// Returns `None` if the provider declines the card.
async fn charge(app: &App, order: &Order, step: &Step) -> Result<Option<Charge>, Failure> {
    let request = app.client.post(&app.charges_url).bearer_auth(&app.charges_secret);
    let body = json!({ "card": order.card, "cents": order.cents });
    let response = request.header("idempotency-key", step.key()).json(&body).send().await;
    // The URL can contain a secret, and an error goes into the log.
    let response = response.map_err(reqwest::Error::without_url)?;
    // `check_status` does not fit, because a route must tell its client whether the card was declined or refused.
    match response.status().as_u16() {
        200..=299 => Ok(Some(response.json().await.map_err(reqwest::Error::without_url)?)),
        402 => Ok(None),
        // A step stores its result but not its error, so a retry calls the provider again.
        status @ (400 | 401 | 403 | 404 | 422) => {
            // Nothing was charged, so that call is safe even when the provider has forgotten the key.
            step.allow_retry();
            Err(Refused(status).into())
        }
        // After a timeout or a 5xx, the card may have been charged.
        status => Err(Failure::retry(format!("the provider responded with {status}"))),
    }
}

async fn place_order(
    State(app): State<App>,
    Extension(Customer(customer)): Extension<Customer>,
    steps: Steps,
    out: Out,
    // `Tx` would begin before the charge, and a step can't run during the transaction.
    tx: LazyTx<PgTransaction<'static>>,
    Json(order): Json<Order>,
) -> api::Result<(StatusCode, Json<Value>)> {
    // Before the charge, refuse everything that the table would refuse. No retry could insert such an order.
    if order.cents <= 0 || order.item.contains('\0') {
        return Err(api::Error::respond((StatusCode::UNPROCESSABLE_ENTITY, "invalid order")));
    }
    // `step.key()` is the same on every retry and replica, and differs between customers.
    let charged = steps.run("charge", async |step| charge(&app, &order, &step).await).await;
    if let Err(error) = &charged
        && let Some(refused) = error.downcast_ref::<Refused>()
    {
        tracing::error!("{refused}");
        let response = (StatusCode::FAILED_DEPENDENCY, Extension(DoNotKeep), "payment not accepted");
        return Err(api::Error::respond(response));
    }
    let Some(charged) = charged? else {
        // This response is replayed, so the client needs a new key to try another card.
        return Err(api::Error::respond((StatusCode::PAYMENT_REQUIRED, "card declined")));
    };

    // Write through `tx`, not the pool: only `tx` is committed together with the event and the response.
    let mut tx = tx.begin().await?;
    let sql = "INSERT INTO orders (customer, item, cents, charge_id) VALUES ($1, $2, $3, $4) RETURNING id";
    let insert = sqlx::query_scalar(sql).bind(&customer).bind(&order.item).bind(order.cents);
    let id: i64 = insert.bind(&charged.id).fetch_one(&mut **tx).await?;
    // The event can be delivered twice, with the same `message-id` header.
    let event = json!({ "order_id": id, "customer": customer, "cents": order.cents });
    out.send(Message::to(app.topic).json(&event)?)?;
    Ok((StatusCode::CREATED, Json(json!({ "order_id": id }))))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let var = |name: &str| std::env::var(name).with_context(|| format!("{name} is not set"));
    let pool = PgPoolOptions::new().max_connections(20).connect(&var("DATABASE_URL")?).await?;
    sqlx::raw_sql(SCHEMA).execute(&pool).await?;
    let topic = var("ORDERS_TOPIC")?;
    // Einmal never cancels a route's handler. Without a timeout, a hung call would block its key's retries.
    let client = reqwest::Client::builder().timeout(Duration::from_secs(10));
    let app = App {
        client: client.redirect(reqwest::redirect::Policy::none()).build()?,
        charges_url: var("CHARGES_URL")?,
        charges_secret: var("CHARGES_SECRET")?,
        topic: topic.clone(),
    };

    let api = Api::new(Router::new().route("/orders", post(place_order)).with_state(app))
        // Authenticate with `Api::layer`, because a replay skips the layers of the router.
        .layer(map_request_with_state(pool.clone(), authenticate))
        // The scope is the customer, not the token, which may be replaced between two retries.
        .scope(|request| request.extensions.get().map(|Customer(name)| name.clone()))
        // After a crash, retries get 409 until the lease expires. The default of 30 s is long for a checkout.
        .configure(|layer| layer.lease(Duration::from_secs(10)));
    Service::builder(store::inbox(pool).await?)
        .api_in_tx(api)
        // The name belongs to the whole store, so it is that of the topic.
        .destination(&topic, Kafka::from_env()?.destination(&topic)?)
        .serve(var("LISTEN")?, Router::new())
        .run()
        .await
}
