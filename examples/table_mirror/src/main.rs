//! Mirrors a PostgreSQL table from Debezium's topic to a bulk API. A call takes 100 records, can refuse single ones,
//! and is allowed twice a second. An old state never overwrites a newer one.
//!
//! - A call has only each row's last change. Otherwise a failed change would run again after the row's later ones.
//! - An invalid change is dead-lettered, and its row continues. A table remembers each row's newest version, also
//!   after a deletion, so that a redrive skips a change that is stale by then.
//! - The version is the Kafka offset, because a snapshot's LSN can be missing or above that of a later change. The
//!   format skips the changes that a restarted connector resends. **Before you recreate the topic, add partitions or
//!   switch clusters, stop the connector, drain the topic, resolve its dead letters and empty `mirrored`.** Otherwise,
//!   new changes count as stale.
//! - The handler paces its own calls, because `rate_limit` counts messages. That needs **one replica**, so stop the old
//!   process before you start the new one.
//! - Each partition runs in order, and its backlog stays in Kafka. A change that keeps failing blocks its partition for
//!   a day, and is then dead-lettered.
//! - **On a compacted topic, set `min.compaction.lag.ms` above your longest lag.** Compaction leaves only the tombstone
//!   of a deletion, which becomes a dead letter that you must resolve by hand.
//!
//! If the API can still apply a call after our timeout, send it the version too, and let it compare. If the table has
//! large values, give it `REPLICA IDENTITY FULL`, or Debezium sends placeholders for those that are unchanged.
//!
//! Set `KAFKA_BROKERS`, `KAFKA_GROUP_ID`, `CHANGES_TOPIC`, `API_URL`, `API_TOKEN`, and `DATABASE_URL` to a database
//! that Debezium does not capture. `API_PAUSE_MS` is 500 by default.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", features = ["kafka", "postgres-tls", "sqlx-0_9"] }
//! reqwest = { version = "0.13", features = ["json"] }
//! serde = { version = "1", features = ["derive"] }
//! serde_json = "1"
//! sqlx = { version = "0.9", features = ["postgres", "runtime-tokio", "tls-rustls-ring-native-roots"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread", "sync", "time"] }
//! ```

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use einmal_app::extract::FromContext;
use einmal_app::format::Debezium;
use einmal_app::{Context, Failure, Kafka, Policy, Service, State, handler, store};
use tokio::sync::Mutex;
use tokio::time::Instant;

// Move this into your migrations. The lock lets replicas start concurrently.
const SCHEMA: &str = "SELECT pg_advisory_xact_lock(hashtext('mirrored'));
    CREATE TABLE IF NOT EXISTS public.mirrored (id bigint PRIMARY KEY, version bigint NOT NULL)";

// Returns each row's last change, unless a newer one is known. An equal version is a retry or a redrive.
const REMEMBER: &str = "INSERT INTO public.mirrored (id, version)
    SELECT id, max(version) FROM unnest($1::bigint[], $2::bigint[]) AS batch (id, version) GROUP BY id
    ON CONFLICT (id) DO UPDATE SET version = excluded.version WHERE mirrored.version <= excluded.version
    RETURNING id, version";

/// A deletion's `before` has only the primary key, so the other columns must be optional.
#[derive(serde::Deserialize, serde::Serialize)]
struct Order {
    id: i64,
    total: Option<String>,
}

#[derive(serde::Deserialize)]
struct Event {
    before: Option<Order>,
    after: Option<Order>,
}

/// One record of a call. Without a `row`, it is a deletion.
#[derive(serde::Serialize)]
struct Change {
    id: i64,
    row: Option<Order>,
    #[serde(skip)]
    version: i64,
}

impl<S> FromContext<S> for Change {
    fn from_context(context: &Context, _: &S) -> Result<Self, Failure> {
        let Event { before, after } = context.json()?;
        let row = after.as_ref().or(before.as_ref());
        let id = row.ok_or_else(|| Failure::reject("the event has no row, as after a TRUNCATE"))?.id;
        let offset = context.delivery().position().offset();
        let version = offset.ok_or_else(|| Failure::reject("the event has no offset"))?;
        Ok(Self { id, row: after, version })
    }
}

#[derive(serde::Deserialize)]
struct Response {
    /// The status of each record that was not applied, by its ID.
    refused: HashMap<i64, u16>,
}

/// Applies to a record and to a whole call. Check these statuses against your API's documentation.
///
/// Unlike `check_status`, this treats a 500 as an outage, because a consumer without durable retries has few attempts.
/// It also snoozes for a 429 without `Retry-After`, which keeps the batch together.
fn failure(status: u16) -> Failure {
    let reason = format!("the API responded with {status}");
    match status {
        // If the whole call is rejected, Einmal bisects the batch to find the record.
        400 | 413 | 422 => Failure::reject(reason),
        429 => Failure::snooze(Duration::from_secs(1)),
        _ => Failure::unavailable(reason),
    }
}

struct Mirror {
    pool: sqlx::PgPool,
    client: reqwest::Client,
    url: reqwest::Url,
    token: String,
    pause: Duration,
    next_call: Mutex<Instant>,
}

impl Mirror {
    async fn send(&self, records: &[&Change]) -> Result<Response, Failure> {
        // The URL can contain a secret, and an error goes into logs and dead letters.
        let unavailable = |error: reqwest::Error| Failure::unavailable(error.without_url());
        let body = serde_json::json!({ "records": records });
        let request = self.client.post(self.url.clone()).bearer_auth(&self.token).json(&body);
        let response = request.send().await.map_err(unavailable)?;
        match response.status().as_u16() {
            200..=299 => response.json().await.map_err(unavailable),
            status => Err(failure(status)),
        }
    }
}

async fn apply(
    batch: Vec<Change>,
    State(mirror): State<Arc<Mirror>>,
) -> Result<Vec<Result<(), Failure>>, Failure> {
    // The lock is held until the response, so no other call comes between the comparison and this call.
    let mut next_call = mirror.next_call.lock().await;
    // The versions are committed before the call, because a call without a response may have been applied.
    let (ids, versions): (Vec<_>, Vec<_>) = batch.iter().map(|change| (change.id, change.version)).unzip();
    let remember = sqlx::query_as(REMEMBER).bind(ids).bind(versions);
    let newest: Vec<(i64, i64)> = remember.fetch_all(&mirror.pool).await.map_err(Failure::unavailable)?;
    let is_newest = |change: &Change| newest.contains(&(change.id, change.version));
    let records: Vec<_> = batch.iter().filter(|change| is_newest(change)).collect();

    let mut refused = HashMap::new();
    if !records.is_empty() {
        tokio::time::sleep_until(*next_call).await;
        let response = mirror.send(&records).await;
        *next_call = Instant::now() + mirror.pause;
        refused = response?.refused;
    }
    let result = |change: &Change| match refused.get(&change.id) {
        Some(status) if is_newest(change) => Err(failure(*status)),
        _ => Ok(()),
    };
    Ok(batch.iter().map(result).collect())
}

fn variable(name: &str) -> anyhow::Result<String> {
    std::env::var(name).with_context(|| format!("set {name}"))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let pool = sqlx::PgPool::connect(&variable("DATABASE_URL")?).await?;
    sqlx::raw_sql(SCHEMA).execute(&pool).await?;
    // A followed redirect can turn the POST into a GET, which applies nothing.
    let client = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none());
    let mirror = Mirror {
        pool: pool.clone(),
        client: client.timeout(Duration::from_secs(10)).build()?,
        url: variable("API_URL")?.parse().context("API_URL is invalid")?,
        token: variable("API_TOKEN")?,
        pause: Duration::from_millis(variable("API_PAUSE_MS").map_or(Ok(500), |text| text.parse())?),
        next_call: Mutex::new(Instant::now()),
    };

    let changes = Kafka::from_env()?
        .subscribe(variable("CHANGES_TOPIC")?, &variable("KAFKA_GROUP_ID")?)
        .format(Debezium)
        .policy(Policy::builder().batch(100, Duration::from_millis(100)).build()?)
        .durable_retries(None)
        // The other partitions' batches fill during a call, instead of waiting for the lock within their time limit.
        .concurrency(1)
        // A restart gets the partitions back immediately, and a second replica stops the first.
        .set("group.instance.id", "mirror");
    let handler = handler(apply).with_state(Arc::new(mirror));
    Service::builder(store::inbox(pool).await?).consume(changes, handler).run().await
}
