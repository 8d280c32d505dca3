//! Measures the operator's queries on a store that holds a million dead letters with four causes.
//!
//! Each query uses a new `Operator`, so it loads the index from the store, as a run of the `einmal` command does. The
//! embedded stores are reopened after indexing, and queried through their socket. Every result is checked.

use std::ffi::OsStr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::{Parser, ValueEnum};
use einmal::operator::{Actor, Filter, Operator, Reading, RedriveOptions};
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine, SocketStore};
use einmal::store::fjall::Fjall;
use einmal::store::queue::{ListKind, Listed, QueueName, QueueStore};
use einmal::store::sled::Sled;
use einmal::{DedupKey, DedupStore, Delivery, MemoryStore, MessageId, Position, Scope, Timestamp};
use einmal_bench::{now, postgres, scratch_dir};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::redis::{Flavour, Server};
use futures_util::future::try_join_all;

#[derive(Debug, Parser)]
#[command(about = "Measures the operator's queries on a million dead letters")]
struct Args {
    /// The number of dead letters.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(10_000..=1_000_000))]
    count: u32,
    /// A program to run after the queries on each store, with the store's address in `EINMAL_STORE`.
    #[arg(long, value_name = "PROGRAM")]
    then: Option<PathBuf>,
    /// The stores to measure.
    #[arg(default_values = ["sled", "fjall", "postgres", "redis"])]
    stores: Vec<Kind>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Kind {
    Sled,
    Fjall,
    Postgres,
    Redis,
}

const SCOPE: &str = "billing";
const START: Timestamp = Timestamp::from_micros(1_790_000_000_000_000);
const BATCH_SIZE: u32 = 1024;

fn dead_letter(number: u32) -> Delivery {
    let random = u64::from(number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let error = match number % 10 {
        0 => format!("charging cus_X{random:x}: HTTP 402"),
        1 => format!("invalid amount {} in order {random}", random % 997),
        2 => format!("connection to 10.0.0.{}:5432 timed out", random % 7),
        _ => format!("charging cus_X{random:x}: HTTP 503"),
    };
    let headers = [
        ("einmal-scope", SCOPE.to_owned()),
        ("einmal-reason", "attempts".to_owned()),
        ("einmal-id", format!("order-{number}")),
        ("einmal-letter-id", format!("{random:016x}").repeat(4)),
        ("einmal-last-at", (START.as_micros() + u64::from(number) * 3000).to_string()),
        ("einmal-detail", error),
    ];
    Delivery::new(Position::in_log("orders", 0, number.into()), Some(Bytes::from_static(&[b'x'; 200])))
        .with_headers(headers.into_iter().map(|(name, value)| (name.into(), Some(value.into()))).collect())
}

fn batches(count: u32) -> impl Iterator<Item = Range<u32>> {
    (0..count).step_by(BATCH_SIZE as usize).map(move |start| start..count.min(start + BATCH_SIZE))
}

/// Stores a batch with concurrent calls, which share their fsyncs. This indexes nothing.
async fn add(store: impl DedupStore, batch: Range<u32>) -> Result<()> {
    let (operator, all) = (Operator::new(store), Vec::from_iter(batch.map(dead_letter)));
    try_join_all(all.chunks(32).map(|some| operator.collect(some, None, Reading::Moves))).await?;
    Ok(())
}

async fn time(name: &str, query: impl AsyncFnOnce() -> Result<bool>) -> Result<()> {
    let began = now();
    ensure!(query().await?, "wrong result: {name}");
    println!("| {name} | {} |", began.elapsed().as_millis());
    Ok(())
}

async fn time_groups(name: &str, store: impl DedupStore, count: u32) -> Result<()> {
    time(name, async || {
        let groups = Operator::new(store).groups(&Filter::default()).await?;
        Ok(groups.iter().map(|group| group.count).sum::<u64>() == u64::from(count))
    })
    .await
}

async fn time_queries(store: impl DedupStore + Clone, count: u32) -> Result<()> {
    let (operator, all, total) = (|| Operator::new(store.clone()), Filter::default(), count as usize);
    time_groups("groups", store.clone(), count).await?;
    time("overview with a chart", async || {
        operator().overview().await?;
        let series = operator().dead_letter_series(&all, START, Duration::from_secs(60), 60).await?;
        Ok(series.iter().flat_map(|series| &series.counts).sum::<u64>() == u64::from(count))
    })
    .await?;
    let key = DedupKey::new(Scope::new(SCOPE)?, MessageId::new(format!("order-{}", count / 2))?);
    time("one ID", async || Ok(operator().history(&key).await?.letters.len() == 1)).await?;
    time("last page", async || {
        Ok(operator().dead_letter_page(&all, total - 50, 50).await?.dead_letters.len() == 50)
    })
    .await?;
    time("redrive prompt", async || {
        let selection = operator().select(&all).await?;
        let estimate = operator().estimate(&selection, &RedriveOptions::default()).await?;
        Ok(estimate.preview.run_as_new == u64::from(count))
    })
    .await?;
    time("export", async || {
        let (mut export, mut exported) = (operator().export(&all).await?, 0);
        while export.next().await?.is_some() {
            exported += 1;
        }
        Ok(exported == count)
    })
    .await?;
    let oldest = operator().select(&Filter { limit: Some(2000), ..Filter::default() }).await?;
    operator().archive(&oldest, &Actor::new("bench", "")).await?;
    add(store.clone(), count..count + 2000).await?;
    time_groups("groups after 2,000 were removed and 2,000 added", store.clone(), count).await
}

async fn run_program(program: Option<&Path>, address: impl AsRef<OsStr>) -> Result<()> {
    let Some(program) = program else { return Ok(()) };
    let mut child = Command::new(program).env("EINMAL_STORE", address).spawn()?;
    ensure!(
        tokio::task::spawn_blocking(move || child.wait()).await??.success(),
        "{} failed",
        program.display()
    );
    Ok(())
}

async fn measure_embedded<E: Engine>(dir: &Path, count: u32, then: Option<&Path>) -> Result<()> {
    let path = dir.join("store");
    let store = EmbeddedStore::<E>::open(EmbeddedConfig::builder(path.clone()).build()?).await?;
    for batch in batches(count) {
        add(store.clone(), batch).await?;
    }
    time_groups("first use", store.clone(), count).await?;
    store.close().await?;
    let store = EmbeddedStore::<E>::open(EmbeddedConfig::builder(path.clone()).build()?).await?;
    time_queries(SocketStore::connect(&path).await?.context("the store has no socket")?, count).await?;
    run_program(then, &path).await?;
    Ok(store.close().await?)
}

async fn measure_postgres(dir: &Path, count: u32, then: Option<&Path>) -> Result<()> {
    let server = postgres::Server::start(dir)?;
    let (store, client) = (server.store().await?, server.client().await?);
    let table = "SELECT oid::regclass::text FROM pg_class WHERE relname LIKE '%queue_dead'";
    let table: String = client.query_one(table, &[]).await?.try_get(0)?;
    let prefix = table.trim_end_matches("dead");
    // A transaction for each dead letter would take minutes, so they are encoded in memory and inserted in bulk.
    let insert = format!(
        "INSERT INTO {table} SELECT nextval('{prefix}numbers'), 0, 0, 0, false, $1::text, id, body, 0, 0, error, 'attempts'
        FROM unnest($2::bytea[], $3::bytea[], $4::bytea[]) AS batch (id, body, error)"
    );
    let queue = QueueName::new(format!("consumer:{SCOPE}"))?;
    for batch in batches(count) {
        let memory = MemoryStore::default();
        add(memory.clone(), batch).await?;
        let rows = memory.list(&queue, ListKind::Dead, None, usize::MAX).await?.entries;
        let column = |field: fn(&Listed) -> &[u8]| rows.iter().map(field).collect::<Vec<_>>();
        let (ids, bodies) = (column(|row| row.id.as_bytes()), column(|row| &row.body));
        let errors = column(|row| row.history.last_error.as_deref().unwrap_or_default().as_bytes());
        client.execute(insert.as_str(), &[&queue.as_str(), &ids, &bodies, &errors]).await?;
    }
    client.batch_execute(&format!("SELECT {prefix}recount()")).await?;
    time_groups("first use", store.clone(), count).await?;
    time_queries(store, count).await?;
    run_program(then, server.address()).await
}

async fn measure_redis(dir: &Path, count: u32, then: Option<&Path>) -> Result<()> {
    let program =
        Flavour::Redis.program().context("Redis is not installed: run `cargo xtask bench dead-letters`")?;
    let mut server = Server::new(&program, dir, &["auto-aof-rewrite-percentage 0"])?;
    server.start()?;
    let store = RedisStore::connect(RedisConfig::new(server.address())?).await?;
    for batch in batches(count) {
        add(store.clone(), batch).await?;
    }
    time_groups("first use", store.clone(), count).await?;
    time_queries(store, count).await?;
    run_program(then, server.address()).await
}

#[tokio::main]
async fn main() -> Result<()> {
    let Args { count, then, stores } = Args::parse();
    std::fs::create_dir_all(scratch_dir())?;
    for kind in stores {
        let dir = tempfile::tempdir_in(scratch_dir())?;
        println!("\n| {kind:?}, {count} dead letters | ms |\n|---|---|");
        match kind {
            Kind::Sled => Box::pin(measure_embedded::<Sled>(dir.path(), count, then.as_deref())).await?,
            Kind::Fjall => Box::pin(measure_embedded::<Fjall>(dir.path(), count, then.as_deref())).await?,
            Kind::Postgres => Box::pin(measure_postgres(dir.path(), count, then.as_deref())).await?,
            Kind::Redis => Box::pin(measure_redis(dir.path(), count, then.as_deref())).await?,
        }
    }
    Ok(())
}
