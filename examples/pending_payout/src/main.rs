//! Debits an account for each payout from Kafka, and pays it through a bank that can take days to decide. The payout
//! is checked until then, and refunded if the bank declines it.
//!
//! - **The debit commits a job**, which snoozes between its checks. It blocks neither a partition nor a connection.
//! - **Every attempt asks the bank before it pays.** The bank forgets an idempotency key after a day, and a check, a
//!   retry or a redrive can come later. The key covers only a call that the bank's search does not show yet. So the
//!   search must show a transfer before its key is forgotten, and for as long as you might redrive the job.
//! - **The deadline, `max_age`, is raised.** By default, a snooze ends after a day, and a few errors dead-letter a job
//!   that is older than 18 hours. After 14 days, the job becomes a dead letter that you can redrive.
//! - **Only a decline is refunded.** After an error, the money may have left, so the payout stays debited. To resolve
//!   it by hand, dead-letter its job, ask the bank, and change the row's `status`, so that a redrive can't pay it.
//! - **Even a 400 is retried**, because a bad release causes it for all payouts, and deploying the fix resumes them. A
//!   redrive would start three jobs, and wait for the bank's decisions before it starts more. A payout that keeps
//!   failing is listed by `einmal queue retries`.
//! - **The table recognizes late duplicates**, because Einmal forgets an ID after eight days. Keep its rows. The first
//!   start reads the whole topic, so first insert the payouts that an earlier system has made.
//!
//! Set `DATABASE_URL`, `KAFKA_BROKERS`, `KAFKA_GROUP_ID`, `PAYOUTS_TOPIC`, and the bank's `TRANSFERS_URL` and
//! `BANK_TOKEN`. `CHECK_INTERVAL_MS` is five minutes by default. You can run several replicas.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", features = ["kafka", "postgres-tls", "sqlx-0_9"] }
//! reqwest = { version = "0.13", features = ["json"] }
//! serde = { version = "1", features = ["derive"] }
//! serde_json = "1"
//! sqlx = { version = "0.9", features = ["postgres", "runtime-tokio", "tls-rustls-ring-native-roots"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! ```

use std::time::Duration;

use anyhow::Context as _;
use einmal_app::extract::Prepared;
use einmal_app::postgres::reject_bad_data;
use einmal_app::{
    Consumer, Context, DurableRetries, Failure, Job, Jobs, Json, Kafka, Policy, ResultExt, Sender, Service,
    State, check_status, handler, store,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, PgTransaction};

const MAX_PENDING: Duration = Duration::from_secs(14 * 24 * 3600);

// Move this into your migrations. The lock lets several replicas start concurrently.
const SCHEMA: &str = "SELECT pg_advisory_xact_lock(hashtext('payouts'));
    CREATE TABLE IF NOT EXISTS public.accounts (id bigint PRIMARY KEY, cents bigint NOT NULL);
    CREATE TABLE IF NOT EXISTS public.payouts (
        id text PRIMARY KEY,
        account bigint NOT NULL,
        cents bigint NOT NULL CONSTRAINT positive_amount CHECK (cents > 0),
        iban text NOT NULL,
        status text NOT NULL DEFAULT 'pending'
    )";

#[derive(Deserialize)]
struct Payout {
    id: String,
    account: i64,
    cents: i64,
    iban: String,
}

#[derive(Deserialize)]
#[serde(tag = "status", rename_all = "lowercase")]
enum Transfer {
    Pending,
    Paid,
    Declined,
}

#[derive(Clone)]
struct App {
    pool: PgPool,
    client: reqwest::Client,
    url: reqwest::Url,
    token: String,
    interval: Duration,
}

async fn debit(
    Json(payout): Json<Payout>,
    State(transfers): State<Jobs>,
    out: Sender,
    tx: &mut PgTransaction<'static>,
) -> anyhow::Result<()> {
    let Payout { id, account, cents, iban } = payout;
    let sql = "INSERT INTO payouts (id, account, cents, iban) VALUES ($1, $2, $3, $4) ON CONFLICT DO NOTHING";
    let insert = sqlx::query(sql).bind(&id).bind(account).bind(cents).bind(iban);
    if insert.execute(&mut **tx).await?.rows_affected() == 0 {
        return Ok(());
    }
    let sql = "UPDATE accounts SET cents = cents - $2 WHERE id = $1 AND cents >= $2";
    if sqlx::query(sql).bind(account).bind(cents).execute(&mut **tx).await?.rows_affected() == 0 {
        // Missing funds are a result, not an error. A retry could pay hours later, when nobody expects it.
        let sql = "UPDATE payouts SET status = 'no_funds' WHERE id = $1";
        sqlx::query(sql).bind(&id).execute(&mut **tx).await?;
        return Ok(());
    }
    // Don't call `transfers.enqueue`, which would store the job even if `tx` is rolled back.
    out.send(transfers.message(Job::json(&id, &id)?).permanent()?)?;
    Ok(())
}

async fn call<T: DeserializeOwned>(app: &App, request: reqwest::RequestBuilder) -> Result<T, Failure> {
    // The URL can contain a secret, and an error goes into logs and dead letters.
    let response = request.bearer_auth(&app.token).send().await.map_err(reqwest::Error::without_url)?;
    match response.status().as_u16() {
        // `check_status` would dead-letter these, but a bad release causes them for all payouts.
        code @ (400 | 413 | 422) => return Err(Failure::retry(format!("the bank responded with {code}"))),
        _ => check_status(response.status(), response.headers())?,
    }
    Ok(response.json().await.map_err(reqwest::Error::without_url)?)
}

/// Returns whether the bank has paid, once it has decided. This runs before the transaction of `record` begins.
async fn check(Json(id): Json<String>, State(app): State<App>, context: Context) -> Result<bool, Failure> {
    let sql = "SELECT cents, iban FROM payouts WHERE id = $1 AND status = 'pending'";
    let pending = sqlx::query_as::<_, (i64, String)>(sql).bind(&id).fetch_optional(&app.pool).await?;
    let Some((cents, iban)) = pending else { return Err(Failure::ignore()) };

    // Only an empty list means that there is no transfer. A 404 could also come from a misconfigured proxy.
    let mut search = app.url.clone();
    search.query_pairs_mut().append_pair("reference", &id);
    let mut found: Vec<Transfer> = call(&app, app.client.get(search)).await?;
    let transfer = match found.pop() {
        Some(transfer) => transfer,
        None => {
            let key = context.downstream_key("transfer", 64)?;
            let body = serde_json::json!({ "reference": id, "cents": cents, "iban": iban });
            call(&app, app.client.post(app.url.clone()).header("Idempotency-Key", key).json(&body)).await?
        }
    };
    match transfer {
        // Unlike an error, a snooze counts no attempt and raises no alert.
        Transfer::Pending => Err(Failure::snooze(app.interval)),
        Transfer::Paid => Ok(true),
        Transfer::Declined => Ok(false),
    }
}

async fn record(
    Prepared(is_paid): Prepared<bool>,
    Json(id): Json<String>,
    tx: &mut PgTransaction<'static>,
) -> anyhow::Result<()> {
    // The condition prevents a second refund if an operator has resolved the payout during the check.
    let sql = "UPDATE payouts SET status = $2 WHERE id = $1 AND status = 'pending' RETURNING account, cents";
    let status = if is_paid { "paid" } else { "refunded" };
    let update = sqlx::query_as::<_, (i64, i64)>(sql).bind(&id).bind(status);
    let Some((account, cents)) = update.fetch_optional(&mut **tx).await? else { return Ok(()) };
    if !is_paid {
        let sql = "UPDATE accounts SET cents = cents + $2 WHERE id = $1";
        sqlx::query(sql).bind(account).bind(cents).execute(&mut **tx).await?;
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
    let client = reqwest::Client::builder().timeout(Duration::from_secs(10));
    let interval = variable("CHECK_INTERVAL_MS").map_or(Ok(300_000), |text| text.parse());
    let app = App {
        pool: pool.clone(),
        client: client.redirect(reqwest::redirect::Policy::none()).build()?,
        url: variable("TRANSFERS_URL")?.parse()?,
        token: variable("BANK_TOKEN")?,
        interval: Duration::from_millis(interval.context("CHECK_INTERVAL_MS must be a number")?),
    };

    let store = store::inbox(pool).await?;
    // Keep this name: the waiting jobs belong to it.
    let transfers = Jobs::builder(store.clone(), "transfers").build()?;
    let (topic, group) = (variable("PAYOUTS_TOPIC")?, variable("KAFKA_GROUP_ID")?);
    let payouts = Kafka::from_env()?.subscribe(topic, &group).id_at("/id").order_by_key();
    // The keys only let payouts run concurrently, so a refused one must not hold the later ones of its account.
    let payouts = payouts.durable_retries(DurableRetries::default().dead_letter_holds_key(false));
    // Don't retry data that PostgreSQL can't store, or that violates the constraint listed here.
    let on_payout =
        handler(debit).with_state(transfers.clone()).classify(reject_bad_data(&["positive_amount"]));
    let checks = Consumer::jobs(&transfers).policy(Policy::builder().max_age(MAX_PENDING).build()?);
    Service::builder(store)
        .consume(payouts, on_payout)
        .consume(checks, handler(record).prepare(check).with_state(app))
        .run()
        .await
}
