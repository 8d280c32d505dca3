//! A chaos run on the PostgreSQL inbox. Three workers write a Kafka topic into a table, while they and the database
//! are killed, paused and disconnected.
//!
//! Each worker gets a random handler type and lane mode. Two workers form one consumer group. The third has its own
//! group but the same scope, so it competes with them for keys. It handles only a third of the partitions, because
//! otherwise it would hide the messages that the other two lose.

use std::collections::{BTreeMap, HashSet};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal::{Clock, SystemClock};
use einmal_postgres::{PostgresConfig, migrate};
use einmal_services::postgres::Cluster;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tokio::time::sleep;
use tokio_postgres::{NoTls, Row};

use super::kafka::{PARTITIONS, produce};
use super::run::Settings;
use crate::kafka::Topic;
use crate::log_broker::id_of;
use crate::running::{POLL_INTERVAL, Progress};
use einmal_services::proxy::{Direction, Flow, Proxy};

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
    /// Whether every message ID has exactly one row.
    pub ok: bool,
    seed: u64,
    produced: usize,
    distinct: usize,
    lost: usize,
    doubled_in_the_inbox: usize,
    /// The number of handler runs that a fault interrupted.
    interruptions: i64,
    rows_by_kind: BTreeMap<String, usize>,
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

/// Injects faults for the configured time, lets the workers catch up, and counts the rows. Returns `None` if
/// PostgreSQL is not installed.
///
/// # Errors
/// If something fails that the injected faults don't explain.
pub async fn run(settings: Settings, brokers: String) -> Result<Option<Report>> {
    let folder = einmal_services::server_folder()?;
    let Some(server) = Cluster::make(folder.path())? else { return Ok(None) };
    // Outcomes must be durable even if the server's default is asynchronous commit.
    let start = || server.start(&["synchronous_commit=off"]);
    start()?;
    migrate(&PostgresConfig::new(server.address())?).await?;
    query(&server, "CREATE TABLE public.ledger (id text, kind text)").await?;
    let proxy = Proxy::start(format!("127.0.0.1:{}", server.port())).await?;
    let topic = Topic::create(brokers, "chaos", PARTITIONS, &[]).await?;
    let spawn = |index: usize, random: &mut StdRng| {
        let mut worker = Command::new(&settings.worker);
        worker
            .arg(format!("postgres://einmal@{}/postgres", proxy.address()))
            .args([&topic.brokers, &topic.name]);
        worker.args([format!("{}{}", topic.name, if index == 2 { "-rival" } else { "" }), index.to_string()]);
        worker
            .args(["single", "shared", "batch"].choose(random))
            .args(["ordered", "unordered"].choose(random));
        anyhow::Ok(Worker(worker.stdin(Stdio::piped()).spawn()?))
    };
    let mut random = StdRng::seed_from_u64(settings.seed);
    let mut workers = (0..3).map(|index| spawn(index, &mut random)).collect::<Result<Vec<_>>>()?;
    let producer = produce(&topic, settings.rate)?;

    let (deadline, mut faults, mut first) =
        (SystemClock.monotonic() + settings.time, BTreeMap::new(), FAULTS.iter());
    let row_count = || number(&server, "SELECT count(*) FROM public.ledger");
    while let Some(&fault) =
        first.next().or_else(|| FAULTS.choose(&mut random).filter(|_| SystemClock.monotonic() < deadline))
    {
        let (before, mut progress) = (row_count().await?, Progress::new("progress since the last fault", 1));
        while !progress
            .has_reached_target((row_count().await? > before).into())
            .with_context(|| format!("{faults:?}"))?
        {
            sleep(10 * POLL_INTERVAL).await;
        }
        sleep(Duration::from_millis(random.random_range(0..3_000))).await;
        *faults.entry(fault).or_default() += 1;
        let (index, duration) =
            (random.random_range(0..3), sleep(Duration::from_millis(random.random_range(200..4_000))));
        let worker = workers.get_mut(index).context("no worker")?;
        ensure!(worker.0.try_wait()?.is_none(), "a worker exited unexpectedly");
        match fault {
            Fault::KillWorker => *worker = spawn(index, &mut random)?,
            Fault::KillServer => server.kill().and_then(|()| start())?,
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
    let mut progress = Progress::new("committed offsets", produced);
    while !progress.has_reached_target(topic.committed()?.iter().sum())? {
        sleep(10 * POLL_INTERVAL).await;
    }
    let rows = query(&server, "TABLE public.ledger").await?;
    let (mut found, mut rows_by_kind) = (HashSet::<String>::new(), BTreeMap::new());
    for row in &rows {
        found.insert(row.get(0));
        *rows_by_kind.entry(row.get(1)).or_default() += 1;
    }
    let ids: HashSet<_> = (0..produced).map(id_of).collect();
    Ok(Some(Report {
        ok: found == ids && rows.len() == ids.len(),
        seed: settings.seed,
        produced,
        distinct: ids.len(),
        lost: ids.difference(&found).count(),
        doubled_in_the_inbox: rows.len() - found.len(),
        interruptions: number(&server, "SELECT sum(interruptions) FROM einmal.records").await?,
        rows_by_kind,
        faults,
    }))
}
