//! A chaos run on the PostgreSQL inbox. Three workers write Kafka topics into a table, while they and the database
//! are killed, paused and disconnected.
//!
//! Each worker process runs one consumer for each inbox mode, in separate scopes. Two workers form one consumer group.
//! The third receives duplicates, so it competes with them for keys, half of the time as `ClaimFirst`. It gets only a
//! third of the messages, because otherwise it would hide those that the other two lose.

mod scopes;

use std::collections::BTreeMap;
use std::process::Child;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use einmal::{Clock, SystemClock};
use einmal_services::postgres::Cluster;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tokio::time::sleep;
use tokio_postgres::{NoTls, Row};

use self::scopes::{Scope, ScopeReport, produce};
use super::run::Settings;
use crate::inbox_worker::{Config, Mode, connect, create_tables};
use crate::running::{POLL_INTERVAL, Progress};
use einmal_services::proxy::{Direction, Flow, Proxy};

const SCHEMA: &str = "einmal";
/// A run that takes a quarter of the lease suspends single writes, so a busy machine rarely uses them with a short one.
const LEASE: Duration = Duration::from_secs(12);
/// Outcomes must be durable even if the server's default is asynchronous commit. The slow WAL writer leaves such
/// commits in shared memory, where a crash loses them.
const SERVER_SETTINGS: [&str; 3] = ["synchronous_commit=off", "wal_writer_delay=10s", "max_connections=300"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Fault {
    KillWorker,
    KillServer,
    /// The worker is paused with SIGSTOP, sometimes for longer than its leases.
    StopWorker,
    StopServer,
    /// The database's responses are discarded for a while, and then the connections are reset.
    Swallow,
}

/// These faults are injected once in this order, and then chosen at random.
const FAULTS: [Fault; 6] = [
    Fault::KillWorker,
    Fault::KillServer,
    Fault::Swallow,
    Fault::StopWorker,
    Fault::StopServer,
    Fault::KillWorker,
];

/// The result of a run.
#[derive(Debug, Serialize)]
pub struct Report {
    /// Whether every message ID has exactly one row in every scope, and every mode was really used.
    pub ok: bool,
    seed: u64,
    produced_per_scope: usize,
    scopes: BTreeMap<&'static str, ScopeReport>,
    faults: BTreeMap<Fault, usize>,
}

/// A worker process. Dropping it kills the process.
pub(super) struct Worker(pub(super) Child);

impl Worker {
    /// Kills the process before it starts the next one, which may need the same files.
    pub(super) fn replace(&mut self, next: impl FnOnce() -> Result<Self>) -> Result<()> {
        ensure!(self.0.try_wait()?.is_none(), "a worker exited unexpectedly");
        self.0.kill()?;
        self.0.wait()?;
        *self = next()?;
        Ok(())
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(super) async fn query(server: &Cluster, sql: &str) -> Result<Vec<Row>> {
    let (client, connection) = tokio_postgres::connect(&server.address(), NoTls).await?;
    tokio::spawn(connection);
    Ok(client.query(sql, &[]).await?)
}

/// Runs a query that returns a single integer.
pub(super) async fn number(server: &Cluster, sql: &str) -> Result<i64> {
    Ok(query(server, sql).await?.first().context("no row")?.get(0))
}

/// Waits until every scope has written a new row in its own mode. Faults suspend single writes for a while, so without
/// this wait most of them would hit ordinary claims.
async fn until_every_mode_runs(server: &Cluster, scopes: &[Scope]) -> Result<()> {
    let client = connect(&server.address(), SCHEMA).await?;
    let since: SystemTime = client.query_one("SELECT now()", &[]).await?.get(0);
    let sql = "SELECT FROM ledger WHERE written_at > $1 AND scope = $2 AND is_single_write = $3 LIMIT 1";
    for Scope { name, mode, .. } in scopes {
        let (mut progress, is_single_write) = (Progress::new(name, 1), *mode != Mode::ClaimFirst);
        while !progress
            .has_reached_target(client.query(sql, &[&since, name, &is_single_write]).await?.len())?
        {
            sleep(5 * POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Waits until a handler's transaction is open, so that the next fault does not fall between two bursts.
async fn until_busy(server: &Cluster) -> Result<()> {
    let client = connect(&server.address(), SCHEMA).await?;
    let sql = "SELECT FROM pg_stat_get_activity(NULL) WHERE state = 'idle in transaction' LIMIT 1";
    let mut progress = Progress::new("open transactions", 1);
    while !progress.has_reached_target(client.query(sql, &[]).await?.len())? {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Injects faults for the configured time, lets the workers catch up, and counts the rows. Returns `None` if
/// PostgreSQL is not installed.
///
/// # Errors
/// If something fails that the injected faults don't explain.
pub async fn run(settings: Settings, brokers: String) -> Result<Option<Report>> {
    let folder = einmal_services::server_folder()?;
    let Some(server) = Cluster::make(folder.path())? else { return Ok(None) };
    server.start(&SERVER_SETTINGS)?;
    create_tables(&server.address(), SCHEMA).await?;
    query(&server, "CHECKPOINT").await?;
    let proxy = Proxy::start(format!("127.0.0.1:{}", server.port())).await?;
    let scopes = Scope::create_all(&brokers).await?;
    let spawn = |index: usize, random: &mut StdRng| {
        let config = Config {
            postgres: format!("postgres://einmal@{}/postgres", proxy.address()),
            schema: SCHEMA.to_owned(),
            consumers: scopes.iter().map(|scope| scope.consumer(index, random)).collect(),
            lease: LEASE,
            poison: None,
        };
        config.spawn(&settings.worker).map(Worker)
    };
    let mut random = StdRng::seed_from_u64(settings.seed);
    let mut workers = (0..3).map(|index| spawn(index, &mut random)).collect::<Result<Vec<_>>>()?;
    let producer = produce(&scopes, &brokers, settings.rate)?;

    let (deadline, mut faults, mut first) =
        (SystemClock.monotonic() + settings.time, BTreeMap::new(), FAULTS.iter());
    while let Some(&fault) =
        first.next().or_else(|| FAULTS.choose(&mut random).filter(|_| SystemClock.monotonic() < deadline))
    {
        until_every_mode_runs(&server, &scopes)
            .await
            .with_context(|| format!("no progress after {faults:?}"))?;
        sleep(Duration::from_millis(random.random_range(0..1_000))).await;
        until_busy(&server).await?;
        *faults.entry(fault).or_default() += 1;
        let leases = if random.random_ratio(1, 4) { 0.25..1.75 } else { 0.02..0.2 };
        let (index, duration) =
            (random.random_range(0..3), sleep(LEASE.mul_f64(random.random_range(leases))));
        let worker = workers.get_mut(index).context("no worker")?;
        ensure!(worker.0.try_wait()?.is_none(), "a worker exited unexpectedly");
        match fault {
            Fault::KillWorker => *worker = spawn(index, &mut random)?,
            Fault::KillServer => server.kill().and_then(|()| server.start(&SERVER_SETTINGS))?,
            Fault::StopWorker => {
                kill_process(Pid::from_child(&worker.0), Signal::STOP)?;
                duration.await;
                kill_process(Pid::from_child(&worker.0), Signal::CONT)?;
            }
            Fault::StopServer => {
                server.signal("STOP")?;
                duration.await;
                server.signal("CONT")?;
            }
            Fault::Swallow => {
                proxy.set(Direction::ToClient, Flow::Swallow);
                duration.await;
                proxy.cut();
                proxy.resume();
            }
        }
    }

    let produced = tokio::task::spawn_blocking(move || producer.finish()).await??;
    let (client, mut reports) = (connect(&server.address(), SCHEMA).await?, BTreeMap::new());
    for scope in &scopes {
        let mut progress = Progress::new(scope.name, produced);
        while !progress
            .has_reached_target(scope.topic.committed()?.iter().sum())
            .context("committed offsets")?
        {
            sleep(10 * POLL_INTERVAL).await;
        }
        reports.insert(scope.name, scope.report(&client, produced).await?);
    }
    Ok(Some(Report {
        ok: reports.values().all(|report| report.ok),
        seed: settings.seed,
        produced_per_scope: produced,
        scopes: reports,
        faults,
    }))
}
