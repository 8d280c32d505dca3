//! The main loop of a chaos run on Kafka or RabbitMQ: it injects one fault after another, and then builds the report.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use einmal::{Clock, SystemClock};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;

use super::broker::Broker;
use super::fault::Fault;
use super::kafka::PARTITIONS;
use super::ledger::{Exit, Ledger};
use super::producer::Producer;
use crate::kafka_diagnostics::log_filter;
use crate::running::WAIT_TIMEOUT;
use crate::worker_files::WorkerDir;

const LANE_MODES: [&str; 3] = ["partition", "key", "none"];

/// The log file of the current worker process.
const LOG_FILE: &str = "worker.log";

/// The settings of a chaos run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// How long faults are injected.
    pub time: Duration,
    /// The seed for the random choices.
    pub seed: u64,
    /// Messages per second.
    pub rate: usize,
    /// The path of the worker program.
    pub worker: PathBuf,
}

/// One kill of the worker.
#[derive(Clone, Debug, Serialize)]
pub struct Kill {
    /// The time since the start of the run, in seconds.
    pub at: u64,
    /// The number of handler runs that the kill interrupted.
    pub in_flight: usize,
    /// The worker's lane mode.
    pub lanes: &'static str,
}

/// The result of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    seed: u64,
    minutes: f64,
    ok: bool,
    /// The violated guarantees. This must be empty.
    violations: Vec<String>,
    produced: usize,
    distinct: usize,
    settled: usize,
    /// The number of message IDs without a row in the inbox.
    lost: usize,
    doubled_in_the_inbox: usize,
    /// The number of IDs that have a row although they were never sent, or were rejected.
    made_up: usize,
    /// The number of repeated handler runs. Each of them would repeat an effect outside the store.
    doubled_outside: usize,
    /// The number of repeated runs that no kill or cancellation explains.
    doubled_outside_unexplained: usize,
    /// The number of handler runs that a kill interrupted.
    cut_off_by_kills: usize,
    dead_letters_expected: usize,
    dead_letters: usize,
    dead_letters_doubled: usize,
    faults: BTreeMap<Fault, usize>,
    kills: Vec<Kill>,
    kills_with_work_in_flight: usize,
    /// The peak resident memory of the worker processes in each tenth of the run.
    resident_mib: Vec<u64>,
}

impl Report {
    /// Returns whether all guarantees held.
    #[must_use]
    pub const fn is_ok(&self) -> bool {
        self.ok
    }
}

struct Worker {
    child: Child,
    lanes: &'static str,
}

struct Chaos<B> {
    settings: Settings,
    random: StdRng,
    broker: B,
    producer: Option<Producer>,
    dir: WorkerDir,
    ledger: Ledger,
    worker: Worker,
    began: Duration,
    faults: BTreeMap<Fault, usize>,
    kills: Vec<Kill>,
    resident: Vec<u64>,
}

/// Injects faults for the configured time, lets the worker catch up, and builds the report.
///
/// # Errors
/// If something fails that the injected faults don't explain.
pub async fn run<B: Broker>(settings: Settings, broker: B) -> Result<Report> {
    let directory = tempfile::tempdir()?;
    let dir = WorkerDir(directory.path().to_owned());
    fs::write(dir.pause(), "10")?;
    let mut random = StdRng::seed_from_u64(settings.seed);
    let producer = broker.produce(settings.rate)?;
    let worker = spawn(&settings, &broker, &dir, &mut random)?;
    let mut chaos = Chaos {
        ledger: Ledger::new(dir.clone(), PARTITIONS),
        random,
        broker,
        producer: Some(producer),
        dir,
        worker,
        began: SystemClock.monotonic(),
        faults: BTreeMap::new(),
        kills: Vec::new(),
        resident: vec![0; 10],
        settings,
    };
    let ended = async {
        while chaos.elapsed() < chaos.settings.time && chaos.ledger.violations.is_empty() {
            chaos.wait_for_progress().await?;
            // The first fault is a kill, so that even a short run has one.
            let fault =
                if chaos.faults.is_empty() { Fault::KillWorker } else { Fault::draw(&mut chaos.random) };
            chaos.fault(fault).await?;
        }
        chaos.end().await
    };
    ended.await.with_context(|| {
        let path = directory.keep().join(LOG_FILE);
        let log = fs::read_to_string(&path).unwrap_or_default();
        let last: Vec<_> = log.lines().skip(log.lines().count().saturating_sub(40)).collect();
        format!("the end of the worker's log, which is kept in {}:\n{}", path.display(), last.join("\n"))
    })
}

fn spawn(settings: &Settings, broker: &impl Broker, dir: &WorkerDir, random: &mut StdRng) -> Result<Worker> {
    let lanes = LANE_MODES.get(random.random_range(0..LANE_MODES.len())).copied().unwrap_or("partition");
    let child = Command::new(&settings.worker)
        .arg(&dir.0)
        .arg(broker.source())
        .args([lanes, "strict"])
        .envs(broker.worker_variable())
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .env("RUST_LOG", log_filter())
        .stderr(fs::File::create(dir.0.join(LOG_FILE))?)
        .spawn()?;
    Ok(Worker { child, lanes })
}

impl<B: Broker> Chaos<B> {
    fn elapsed(&self) -> Duration {
        SystemClock.monotonic() - self.began
    }

    /// Waits until the worker has settled a message since the last fault, and then for a random extra time.
    async fn wait_for_progress(&mut self) -> Result<()> {
        let before = self.ledger.settled();
        let deadline = self.elapsed() + WAIT_TIMEOUT;
        let mut resume_at = None;
        loop {
            self.poll()?;
            let now = self.elapsed();
            if self.ledger.settled() > before && resume_at.is_none() {
                resume_at = Some(now + Duration::from_millis(self.random.random_range(0..3_000)));
            }
            match resume_at {
                Some(resume_at) if now >= resume_at => return Ok(()),
                None if now >= deadline => {
                    let (sent, lanes) = (self.producer.as_ref().map_or(0, Producer::sent), self.worker.lanes);
                    bail!(
                        "no progress for {WAIT_TIMEOUT:?}: {before} of {sent} settled, faults {:?}, lanes {lanes}\n{}",
                        self.faults,
                        self.broker.describe()
                    )
                }
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Checks that the worker is alive, reads its logs, and samples its memory use.
    fn poll(&mut self) -> Result<()> {
        let status = self.worker.child.try_wait()?;
        ensure!(status.is_none(), "the worker exited unexpectedly: {status:?}");
        self.ledger.read()?;
        let tenth = self.elapsed().as_millis() * 10 / self.settings.time.as_millis().max(1);
        let at = usize::try_from(tenth)?.min(self.resident.len() - 1);
        let now = resident_mib(self.worker.child.id());
        if let Some(peak) = self.resident.get_mut(at) {
            *peak = now.max(*peak);
        }
        Ok(())
    }

    async fn fault(&mut self, fault: Fault) -> Result<()> {
        *self.faults.entry(fault).or_default() += 1;
        let duration = Duration::from_millis(self.random.random_range(200..9_000));
        match fault {
            Fault::KillWorker => {
                self.worker.child.kill()?;
                self.worker.child.wait()?;
                let at = self.elapsed().as_secs();
                let in_flight = self.ledger.check_after_exit(Exit::Killed).await?;
                self.kills.push(Kill { at, in_flight, lanes: self.worker.lanes });
                self.worker = spawn(&self.settings, &self.broker, &self.dir, &mut self.random)?;
            }
            Fault::TerminateWorker => {
                self.terminate().await?;
                self.worker = spawn(&self.settings, &self.broker, &self.dir, &mut self.random)?;
            }
            Fault::StopWorker => {
                self.signal_worker(Signal::STOP)?;
                tokio::time::sleep(duration).await;
                self.signal_worker(Signal::CONT)?;
            }
            _ => fault.inject_into_broker(&mut self.broker, duration).await?,
        }
        self.broker.check(&mut self.ledger).await
    }

    fn signal_worker(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_raw(i32::try_from(self.worker.child.id())?).context("invalid process ID")?;
        Ok(kill_process(pid, signal)?)
    }

    async fn terminate(&mut self) -> Result<()> {
        self.signal_worker(Signal::TERM)?;
        let status = self.worker.child.wait()?;
        if !status.success() {
            self.ledger.violations.push(format!("after SIGTERM, the worker exited with {status}"));
        }
        self.ledger.check_after_exit(Exit::Graceful).await?;
        Ok(())
    }

    async fn end(mut self) -> Result<Report> {
        let minutes = self.elapsed().as_secs_f64() / 60.0;
        let producer = self.producer.take().context("no producer")?;
        eprintln!("{minutes:.1} min, {} sent, {:?}", producer.sent(), self.faults);
        let produced = tokio::task::spawn_blocking(move || producer.finish()).await??;
        // The worker may be far behind, so only a lack of progress is an error.
        let (mut last, mut progress) = (0, self.elapsed());
        while last < produced {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let status = self.worker.child.try_wait()?;
            ensure!(status.is_none(), "the worker exited unexpectedly: {status:?}");
            self.ledger.read()?;
            let done = self.broker.done(produced, &self.ledger).await;
            if done > last {
                (last, progress) = (done, self.elapsed());
            }
            let stalled_for = self.elapsed() - progress;
            ensure!(
                stalled_for < WAIT_TIMEOUT,
                "{last} of {produced} are done, with no progress for {WAIT_TIMEOUT:?}\n{}",
                self.broker.describe()
            );
        }
        self.broker.check(&mut self.ledger).await?;
        self.terminate().await?;

        let rows = self.ledger.rows(produced).await?;
        let mut ids_by_message: HashMap<String, HashSet<String>> = HashMap::new();
        let arrived = self.broker.dead_letters().await?;
        for (id, dead_letter) in &arrived {
            ids_by_message.entry(id.clone()).or_default().insert(dead_letter.clone());
        }
        let dead_letters = ids_by_message.values().map(HashSet::len).sum();
        let dead_letters_match = ids_by_message.keys().cloned().collect::<HashSet<_>>() == rows.rejected
            && dead_letters == rows.rejected.len();
        let (doubled_outside, doubled_outside_unexplained) = self.ledger.reruns();
        let settled = self.ledger.settled();
        let ok = self.ledger.violations.is_empty()
            && (rows.lost, rows.doubled, rows.made_up, doubled_outside_unexplained) == (0, 0, 0, 0)
            && dead_letters_match
            && settled == produced;
        Ok(Report {
            seed: self.settings.seed,
            minutes,
            ok,
            violations: self.ledger.violations,
            produced,
            distinct: rows.distinct,
            settled,
            lost: rows.lost,
            doubled_in_the_inbox: rows.doubled,
            made_up: rows.made_up,
            doubled_outside,
            doubled_outside_unexplained,
            cut_off_by_kills: self.ledger.interrupted_by_kills,
            dead_letters_expected: rows.rejected.len(),
            dead_letters,
            dead_letters_doubled: arrived.len().saturating_sub(dead_letters),
            faults: self.faults,
            kills_with_work_in_flight: self.kills.iter().filter(|kill| kill.in_flight > 0).count(),
            kills: self.kills,
            resident_mib: self.resident,
        })
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn resident_mib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib: Option<u64> = line.and_then(|line| line.trim().trim_end_matches("kB").trim().parse().ok());
    kib.unwrap_or_default() / 1_024
}
