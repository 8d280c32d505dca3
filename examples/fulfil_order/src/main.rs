//! Fulfils orders from Stripe's webhooks in an existing axum server: each paid checkout session gets one row, and one
//! mail through an API that takes an idempotency key. Replicas share the database.
//!
//! - **Two events can describe one order.** Einmal skips only duplicates of one event, so the session's ID is the
//!   table's primary key. It can't serve as the event's ID, because an unpaid event would then hide the paid one.
//! - **The mail is a job that is committed with the row.** A crash can't separate the two, and a slow API holds no
//!   transaction open.
//! - **A job can run again** after a timeout or a crash, so its call is a step, whose key is the same on every
//!   attempt. If a call has been in doubt for 23 hours, the API may have forgotten that key, so the job is parked.
//! - **Stripe gets its response once the event is stored.** Einmal retries from there, and dead-letters bad data.
//!
//! Set `DATABASE_URL`, `LISTEN`, `STRIPE_WEBHOOK_SECRET`, `MAIL_URL` and `MAIL_TOKEN`.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! axum = "0.8"
//! einmal-app = { path = "../einmal/app", default-features = false, features = ["postgres-tls", "sqlx-0_9", "webhook"] }
//! reqwest = { version = "0.13", features = ["json"] }
//! serde = { version = "1", features = ["derive"] }
//! sqlx = { version = "0.9", features = ["postgres", "runtime-tokio", "tls-rustls-ring-native-roots"] }
//! tokio = { version = "1", features = ["macros", "net", "rt-multi-thread", "signal"] }
//! tracing-subscriber = "0.3"
//! ```

use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::routing::{get, post_service};
use einmal_app::postgres::reject_bad_data;
use einmal_app::webhook::{Provider, WebhookReceiver};
use einmal_app::{
    CancellationToken, Consumer, Failure, Job, Jobs, Json, ResultExt, Router, Sender, Service, State, Steps,
    Unknown, check_status, handler, store,
};
use reqwest::redirect::Policy;
use serde::{Deserialize, Serialize};
use sqlx::{PgPool, PgTransaction};
use tokio::signal::{ctrl_c, unix};

// This stands in for your migrations. The lock lets replicas start concurrently.
const SCHEMA: &str = "SELECT pg_advisory_xact_lock(1);
    CREATE TABLE IF NOT EXISTS public.orders (session_id text PRIMARY KEY, email text, cents bigint)";

#[derive(Deserialize)]
struct Event {
    data: Data,
}

#[derive(Deserialize)]
struct Data {
    object: Session,
}

#[derive(Deserialize)]
struct Session {
    id: String,
    payment_status: String,
    amount_total: i64,
    customer_details: Customer,
}

#[derive(Deserialize)]
struct Customer {
    email: String,
}

#[derive(Deserialize, Serialize)]
struct Mail {
    to: String,
    text: String,
}

// Write through `tx`, not the pool: only `tx` is committed together with the event's ID and the job.
async fn fulfil(
    Json(event): Json<Event>,
    State(mails): State<Jobs>,
    out: Sender,
    tx: &mut PgTransaction<'static>,
) -> Result<()> {
    let session = event.data.object;
    // A delayed payment, such as a bank transfer, gets another event when it succeeds.
    if session.payment_status == "unpaid" {
        return Ok(());
    }
    // Don't check with a `SELECT` first: the order's other event can be running concurrently.
    let sql = "INSERT INTO orders (session_id, email, cents) VALUES ($1, $2, $3)
        ON CONFLICT (session_id) DO NOTHING";
    let to = session.customer_details.email;
    let insert = sqlx::query(sql).bind(&session.id).bind(&to).bind(session.amount_total);
    // Only the event that inserts the row sends the mail.
    if insert.execute(&mut **tx).await?.rows_affected() == 1 {
        let mail = Mail { to, text: format!("Thank you for your order {}.", session.id) };
        // Don't call `mails.enqueue`, which would store the job even if `tx` is rolled back.
        out.send(mails.message(Job::json(session.id, &mail)?).permanent()?)?;
    }
    Ok(())
}

#[derive(Clone)]
struct MailApi {
    client: reqwest::Client,
    url: reqwest::Url,
    token: String,
}

async fn send_mail(Json(mail): Json<Mail>, State(api): State<MailApi>, steps: Steps) -> Result<(), Failure> {
    // The key is derived from the job's ID, so it is the same on every attempt and every replica.
    Ok(steps.run("mail", async |step| post_mail(api, &mail, step.key()).await).await?)
}

async fn post_mail(api: MailApi, mail: &Mail, key: &str) -> Result<(), Failure> {
    let request = api.client.post(api.url).bearer_auth(api.token).header("Idempotency-Key", key);
    match request.json(mail).send().await.map_err(reqwest::Error::without_url) {
        // This dead-letters only a mail that is itself invalid, and retries the others.
        Ok(response) => check_status(response.status(), response.headers()),
        // Nothing was sent, because the client follows no redirects, so the step is not left in doubt.
        Err(error) if error.is_connect() => Err(Failure::unavailable(error)),
        Err(error) => Err(Failure::retry(error)),
    }
}

fn var(name: &str) -> Result<String> {
    std::env::var(name).with_context(|| format!("set {name}"))
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let mut terminate = unix::signal(unix::SignalKind::terminate())?;
    let pool = PgPool::connect(&var("DATABASE_URL")?).await?;
    sqlx::raw_sql(SCHEMA).execute(&pool).await?;
    // By default, reqwest has no timeout, and follows a redirect with a GET, whose 200 would lose the mail.
    let client =
        reqwest::Client::builder().timeout(Duration::from_secs(10)).redirect(Policy::none()).build()?;
    let api = MailApi { client, url: var("MAIL_URL")?.parse()?, token: var("MAIL_TOKEN")? };

    let store = store::inbox(pool).await?;
    // Keep the names `order-mails` and `orders`: stored IDs and waiting work belong to them.
    let mails = Jobs::builder(store.clone(), "order-mails").build()?;
    let stripe = WebhookReceiver::builder(Provider::stripe([var("STRIPE_WEBHOOK_SECRET")?])?, "orders");
    // Don't retry data that PostgreSQL can't store, such as a NUL. Constraints not listed here are retried.
    let on_checkout = handler(fulfil).with_state(mails.clone()).classify(reject_bad_data(&[]));
    // With a `#[serde(tag = "type")]` enum instead of a router, a dead letter could not name the faulty field.
    let on_event = Router::by_json_field("/type")
        .route("checkout.session.completed", on_checkout.clone())
        .route("checkout.session.async_payment_succeeded", on_checkout)
        .unknown(Unknown::Skip);
    let (einmal, running) = Service::builder(store)
        .accept_webhook("/stripe", stripe, on_event)
        .consume(Consumer::jobs(&mails), handler(send_mail).with_state(api))
        .start()
        .await?;

    let app = axum::Router::new()
        .route("/", get(async || "the shop"))
        .route("/stripe", post_service(einmal.routes()));
    let listener = tokio::net::TcpListener::bind(var("LISTEN")?).await?;
    let stop = CancellationToken::new();
    let server = axum::serve(listener, app).with_graceful_shutdown(stop.clone().cancelled_owned());
    let server = tokio::spawn(server.into_future());

    let signal = async {
        tokio::select! { _ = terminate.recv() => {}, _ = ctrl_c() => {} }
    };
    // The server stops last, so that webhooks still arrive while Einmal waits for its running handlers.
    running.run_until(signal).await?;
    stop.cancel();
    server.await??;
    Ok(())
}
