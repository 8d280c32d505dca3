//! A chaos run with durable retries. Two workers share a PostgreSQL inbox, and 5 % of the messages fail up to three
//! times. The workers, the broker, the network and the database get faults, and each key's order must hold.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal::{Clock, DedupStore, SystemClock};
use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_services::postgres::Cluster;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tokio::time::sleep;

use super::broker::Broker;
use super::fault::Fault;
use super::inbox::{Worker, number, query};
use super::producer::Messages;
use super::run::Settings;
use crate::inbox_worker::{Config, Consumer, Mode, Source, Transactions, create_tables};
use crate::running::{Progress, until};

pub(super) const KEYS: usize = 61;
const SCHEMA: &str = "einmal";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_EXAMPLES: usize = 20;

/// Every tenth message is a duplicate of an earlier one of its key.
fn original(number: usize) -> usize {
    number.checked_sub(2 * KEYS).filter(|_| number % 10 == 9).unwrap_or(number)
}

/// Returns the ID and the ordering key of the message with this number.
#[must_use]
pub fn id_and_key(number: usize) -> (String, String) {
    (original(number).to_string(), format!("key-{}", number % KEYS))
}

/// Returns how many attempts of the message with this ID fail.
#[must_use]
pub fn failures(id: u64) -> u32 {
    let mut random = StdRng::seed_from_u64(id);
    if random.random_ratio(1, 20) { random.random_range(1..=3) } else { 0 }
}

/// The result of a run.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// Whether each message ran once and in the order of its key, and messages really waited in the store.
    pub ok: bool,
    seed: u64,
    produced: usize,
    lost: usize,
    duplicated: usize,
    out_of_order: usize,
    examples: Vec<String>,
    most_waiting: usize,
    left_waiting: usize,
    faults: BTreeMap<Fault, usize>,
    store_crashes: usize,
}

impl Report {
    /// Compares the IDs that were `written`, in that order, with the `expected` ones.
    fn judge(&mut self, written: &[usize], mut expected: HashSet<usize>) {
        let mut latest = HashMap::new();
        for &id in written {
            if !expected.remove(&id) {
                self.duplicated += 1;
                self.examples.push(format!("{id} ran again"));
            } else if let Some(later) = latest.insert(id % KEYS, id).filter(|&previous| previous > id) {
                self.out_of_order += 1;
                self.examples.push(format!("{later} overtook {id}"));
            }
        }
        self.lost = expected.len();
        self.examples.extend(expected.iter().map(|id| format!("{id} did not run")));
        self.examples.truncate(MAX_EXAMPLES);
        self.ok = self.examples.is_empty() && self.most_waiting > 0 && self.left_waiting == 0;
    }
}

/// Starts a worker with a random inbox mode and kind of transaction.
fn spawn(settings: &Settings, server: &Cluster, source: Source, random: &mut StdRng) -> Result<Worker> {
    let &(mode, transactions) = [
        (Mode::ClaimFirst, Transactions::PerMessage),
        (Mode::ClaimFirst, Transactions::Batch),
        (Mode::SingleWrite, Transactions::PerMessage),
        (Mode::SingleWrite, Transactions::Shared),
        (Mode::SingleWrite, Transactions::Batch),
        (Mode::DeferredFsync, Transactions::PerMessage),
    ]
    .choose(random)
    .context("no mode")?;
    eprintln!("starting a worker with {mode:?}, {transactions:?}");
    let scope = "retries".to_owned();
    let config = Config {
        postgres: server.address(),
        schema: SCHEMA.to_owned(),
        lease: Duration::from_secs(6),
        consumers: vec![Consumer {
            source,
            scope,
            mode,
            transactions,
            is_ordered: true,
            is_serializable: false,
        }],
        poison: None,
        has_durable_retries: true,
    };
    config.spawn(&settings.worker).map(Worker)
}

async fn count_done(server: &Cluster) -> Result<usize> {
    Ok(number(server, "SELECT count(DISTINCT id) FROM einmal.ledger").await?.try_into()?)
}

async fn count_waiting(server: &Cluster) -> Result<usize> {
    let store = PostgresStore::connect(PostgresConfig::new(server.address())?).await?;
    let queues = store.queue().context("the store has no queue")?.look().await?;
    Ok(queues.iter().map(|counts| counts.waiting).sum::<u64>().try_into()?)
}

/// Injects faults for the configured time, lets the workers catch up, and checks the rows.
///
/// # Errors
/// If something fails that the injected faults don't explain.
pub async fn run(settings: Settings, mut broker: impl Broker) -> Result<Report> {
    let folder = einmal_services::server_folder()?;
    let server = Cluster::make(folder.path())?.context("no PostgreSQL: run `cargo xtask setup`")?;
    server.start(&[])?;
    create_tables(&server.address(), SCHEMA).await?;
    let (mut random, source) = (StdRng::seed_from_u64(settings.seed), broker.inbox_source());
    let spawn = |random: &mut StdRng| spawn(&settings, &server, source.clone(), random);
    let mut workers = [spawn(&mut random)?, spawn(&mut random)?];
    let producer = broker.produce(settings.rate, Messages::Keyed)?;
    let mut report = Report { seed: settings.seed, ..Report::default() };

    let deadline = SystemClock.monotonic() + settings.time;
    while SystemClock.monotonic() < deadline {
        let (before, mut progress) = (count_done(&server).await?, Progress::new("a new row", 1));
        while !progress.has_reached_target((count_done(&server).await? > before).into())? {
            sleep(POLL_INTERVAL).await;
        }
        sleep(Duration::from_millis(random.random_range(1_000..6_000))).await;
        let waiting = count_waiting(&server).await?;
        report.most_waiting = report.most_waiting.max(waiting);
        let state = format!("{} sent, {before} done, {waiting} waiting", producer.sent());
        if random.random_ratio(1, 8) {
            eprintln!("{state}: the store crashes");
            report.store_crashes += 1;
            server.kill().and_then(|()| server.start(&[]))?;
            continue;
        }
        let (fault, index) = (Fault::draw(&mut random), random.random_range(0..workers.len()));
        let duration = Duration::from_millis(random.random_range(200..9_000));
        eprintln!("{state}: {fault:?}, worker {index}, {duration:?}");
        *report.faults.entry(fault).or_default() += 1;
        let worker = workers.get_mut(index).context("no worker")?;
        ensure!(worker.0.try_wait()?.is_none(), "a worker exited unexpectedly");
        let pid = Pid::from_child(&worker.0);
        match fault {
            Fault::KillWorker => worker.replace(|| spawn(&mut random))?,
            Fault::TerminateWorker => {
                kill_process(pid, Signal::TERM)?;
                until("the worker to exit", || Ok(worker.0.try_wait()?.is_some())).await?;
                *worker = spawn(&mut random)?;
            }
            Fault::StopWorker => {
                kill_process(pid, Signal::STOP)?;
                sleep(duration).await;
                kill_process(pid, Signal::CONT)?;
            }
            _ => fault.inject_into_broker(&mut broker, duration).await?,
        }
    }

    report.produced = tokio::task::spawn_blocking(move || producer.finish()).await??;
    let expected: HashSet<_> = (0..report.produced).map(original).collect();
    let mut progress = Progress::new("unfinished messages", 0);
    loop {
        report.left_waiting = count_waiting(&server).await?;
        let unfinished = report.left_waiting + expected.len().saturating_sub(count_done(&server).await?);
        // After a stall, the report names what is missing.
        if progress.has_reached_target(unfinished).unwrap_or(true) {
            break;
        }
        sleep(4 * POLL_INTERVAL).await;
    }
    let rows = query(&server, "SELECT id FROM einmal.ledger ORDER BY written_at, lsn").await?;
    let written = rows.iter().map(|row| row.get::<_, &str>(0).parse()).collect::<Result<Vec<_>, _>>()?;
    report.judge(&written, expected);
    Ok(report)
}
