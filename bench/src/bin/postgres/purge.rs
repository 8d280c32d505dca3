//! A claim's time while expired records are taken away, against its time when there are none to take.
//!
//! The server makes the old records itself, in the store's own tables. Then messages come at a steady rate, first alone,
//! and then while several workers purge as their housekeeping does.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal::DedupStore;
use einmal_bench::keys::{Load, Phase, RETENTION, request};
use einmal_bench::{Spread, now};
use einmal_postgres::PostgresStore;

use einmal_bench::postgres::Server;

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Args {
    /// Records that have expired.
    #[arg(long, default_value_t = 10_000_000)]
    records: u64,
    /// New messages a second, each a claim and an outcome.
    #[arg(long, default_value_t = 5000)]
    rate: u32,
    /// Messages in flight at most.
    #[arg(long, default_value_t = 64)]
    in_flight: usize,
    /// Workers that purge.
    #[arg(long, default_value_t = 2)]
    workers: usize,
    /// Medians and ranges are over so many stretches without a purge, and as many with one.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// How long each of them is.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Goes on with the last one until all is purged.
    #[arg(long)]
    all: bool,
}

/// As a worker's housekeeping has them.
const BATCH: usize = 250;
const PAUSE: Duration = Duration::from_millis(20);
const BATCHES: usize = 100;
const EVERY: Duration = Duration::from_secs(1);

pub(crate) async fn run(args: &Args, dir: &Path) -> Result<()> {
    let server = Server::start(dir, 0)?;
    println!("{}. {args:?}\n", server.told().await?);
    let (store, client) = (server.store(true).await?, server.client().await?);
    let began = now();
    fill(&server, args.records).await?;
    eprintln!("{} expired records were made in {:.0} s", args.records, began.elapsed().as_secs_f64());

    println!(
        "| | messages/s | claim p50, µs | p99 | p99.9 | longest | purged |\n|---|---|---|---|---|---|---|"
    );
    let load = Load { in_flight: args.in_flight, rate: Some(args.rate), next: Arc::default() };
    let time = Duration::from_secs(args.seconds);
    let (mut quiet, mut purging) = (Vec::new(), Vec::new());
    for _ in 0..args.rounds {
        let sleep = async {
            tokio::time::sleep(time).await;
            Ok(())
        };
        let (phase, ()) = load.during(&store, sleep).await?;
        told("quiet", &phase, 0);
        quiet.push(phase.percentile(990));
    }
    for round in 1..=args.rounds {
        let time = if args.all && round == args.rounds { None } else { Some(time) };
        let (phase, purged) = load.during(&store, purge(&store, args.workers, time)).await?;
        told("purging", &phase, purged);
        purging.push(phase.percentile(990));
    }
    let deadlocks = "SELECT sum(deadlocks)::bigint FROM pg_stat_database";
    let deadlocks: i64 = client.query_one(deadlocks, &[]).await?.get(0);
    let quiet = Spread::of(quiet).context("no round measures nothing")?;
    let ratio = Spread::of(purging.into_iter().map(|p99| p99 / quiet.median)).context("no round")?;
    let verdict = if ratio.median <= 2.0 { "met" } else { "**unmet**" };
    println!(
        "\np99 of a claim while purging ÷ when quiet: {}; at most 2 is wanted: {verdict}",
        ratio.text(2)
    );
    println!("deadlocks: {deadlocks}");
    Ok(())
}

fn told(what: &str, phase: &Phase, purged: u64) {
    let [p50, p99, p999, most] = [500, 990, 999, 1000].map(|at| phase.percentile(at));
    let rate = phase.rate();
    println!("| {what} | {rate:.0} | {p50:.0} | {p99:.0} | {p999:.0} | {most:.0} | {purged} |");
}

/// Completed an hour more than a retention ago, in an order that has nothing to do with their keys.
async fn fill(server: &Server, records: u64) -> Result<()> {
    let client = server.client().await?;
    // An index is made faster than it grows.
    let no_index =
        "ALTER TABLE einmal.records DROP CONSTRAINT records_pkey; DROP INDEX einmal.records_look_at";
    client.batch_execute(no_index).await?;
    futures_util::future::try_join_all((1..=WRITERS).map(|first| insert(server, first, records))).await?;
    for sql in [
        "SET maintenance_work_mem = '1GB'",
        "ALTER TABLE einmal.records ADD CONSTRAINT records_pkey PRIMARY KEY (key)",
        "CREATE INDEX records_look_at ON einmal.records (look_at)",
        &format!("SELECT einmal.count(ARRAY['bench'::bytea], ARRAY[{records}::bigint], 0)"),
        "VACUUM ANALYZE einmal.records",
        "CHECKPOINT",
    ] {
        client.batch_execute(sql).await?;
    }
    Ok(())
}

/// One for each core of a small machine.
const WRITERS: u64 = 2;

async fn insert(server: &Server, first: u64, records: u64) -> Result<()> {
    let key = request(0, true)?.key;
    let (encoded, id) = (key.encode(), key.id().as_str().len());
    let before_the_id = encoded.get(..encoded.len() - id).context("no id")?;
    let hex: String = before_the_id.iter().map(|byte| format!("{byte:02x}")).collect();
    let retention = RETENTION.as_micros();
    let long_ago = (RETENTION + Duration::from_secs(3600)).as_micros();
    let sql = format!(
        "SET synchronous_commit = off;
         INSERT INTO einmal.records SELECT
            at, at, at, at + 2000 + {retention}, at + {retention}, at + 2000, at, 0, 0, 0, 1, 4, 0, 2,
            '\\x{hex}'::bytea || id::bytea, NULL, substr(id::bytea, 1, 16), '\\x01'::bytea || sha256('payload'), NULL
         FROM (SELECT md5(n::text) AS id, began.at + n AS at
            FROM (SELECT einmal.now() - {long_ago} AS at OFFSET 0) began, generate_series({first}, {records}, {WRITERS}) n
            OFFSET 0) i"
    );
    Ok(server.client().await?.batch_execute(&sql).await?)
}

/// Purges for so long, or until nothing is left: how many were taken away.
async fn purge(store: &PostgresStore, workers: usize, time: Option<Duration>) -> Result<u64> {
    let (began, removed) = (now(), Arc::new(AtomicU64::new(0)));
    let goes_on = move || time.is_none_or(|time| began.elapsed() < time);
    let workers: Vec<_> = (0..workers)
        .map(|_| {
            let (store, removed) = (store.clone(), Arc::clone(&removed));
            tokio::spawn(async move {
                while goes_on() {
                    for _ in 0..BATCHES {
                        let purged = store.purge_expired(BATCH).await?;
                        removed.fetch_add(purged.removed, Ordering::Relaxed);
                        if !goes_on() || !purged.more && time.is_none() {
                            return Ok(());
                        }
                        tokio::time::sleep(PAUSE).await;
                    }
                    tokio::time::sleep(EVERY).await;
                }
                anyhow::Ok(())
            })
        })
        .collect();
    for worker in workers {
        worker.await??;
    }
    let removed = removed.load(Ordering::Relaxed);
    ensure!(removed > 0, "nothing was purged");
    Ok(removed)
}
