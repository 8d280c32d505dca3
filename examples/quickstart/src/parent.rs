//! The parent process, which produces the events, starts and kills the worker, and checks the result.

use std::collections::HashSet;
use std::io::IsTerminal;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use rdkafka::ClientConfig;
use rdkafka::TopicPartitionList;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer, ThreadedProducer};

use crate::Args;
use crate::interrupt::Interrupt;
use crate::journal::JournalCounts;
use crate::ledger::Ledger;
use crate::plan::{PARTITIONS, Plan};
use crate::report::Report;
use crate::status::{LatestStatus, Status};
use crate::work_dir::WorkDir;
use crate::worker::{GROUP, ID_HEADER, TOPIC};

/// With fewer messages, a worker could finish before it is killed.
const MESSAGES_PER_START: usize = 2000;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const BROKER_TIMEOUT: Duration = Duration::from_secs(10);
/// The run fails after this long without progress. A killed member blocks its group for about two session timeouts,
/// which is far shorter.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let needed = args.kills.saturating_add(1).saturating_mul(MESSAGES_PER_START);
    let messages = args.messages.unwrap_or(needed.clamp(3 * MESSAGES_PER_START, 50 * MESSAGES_PER_START));
    ensure!(
        args.kills == 0 || messages >= needed,
        "--messages {messages} is too few to kill a busy worker {} times; at least {needed} are needed",
        args.kills,
    );
    let plan = Plan::new(messages, usize::from(args.duplicates), args.seed)?;
    // Catch signals before creating anything that needs cleaning up.
    let interrupt = Interrupt::catch()?;
    let mut work_dir = WorkDir::new(args)?;
    println!(
        "producing {} payment events with {} distinct IDs (seed {}); the store is in {}",
        plan.records.len(),
        plan.ids.len(),
        args.seed,
        work_dir.path.display()
    );
    let cluster = MockCluster::new(1).context("could not start the mock cluster")?;
    cluster.create_topic(TOPIC, PARTITIONS, 1).with_context(|| format!("could not create topic {TOPIC}"))?;
    let brokers = cluster.bootstrap_servers();
    produce(&brokers, &plan)?;
    interrupt.check()?;

    let mut progress = Progress::new(messages as u64);
    let ran = RunTotals::run(args, &work_dir.path, &brokers, &plan, &interrupt, &mut progress);
    progress.bar.finish_and_clear();
    let report = count(args, &work_dir.path, &plan, &ran?)?;
    let violations = report.violations(args.kills);
    // Retain the files after a violation, so that it can be investigated.
    work_dir.keep |= !violations.is_empty();
    if !args.json {
        print!("{}", report.table());
        if violations.is_empty() {
            println!("nothing was lost, and no effect happened twice");
        }
    }
    violations.iter().for_each(|message| eprintln!("GUARANTEE VIOLATED: {message}"));
    if work_dir.keep {
        println!("the store and the journal are kept in {}", work_dir.path.display());
    }
    if args.json {
        println!("{}", serde_json::to_string(&report)?);
    }
    Ok(if violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn produce(brokers: &str, plan: &Plan) -> Result<()> {
    let producer: ThreadedProducer<DefaultProducerContext> = ClientConfig::new()
        .set("bootstrap.servers", brokers)
        .set("enable.idempotence", "true")
        .set("queue.buffering.max.messages", "1000000")
        .create()
        .context("could not start the producer")?;
    for record in &plan.records {
        let payload = record.payload()?;
        let key = record.payment.account.to_string();
        let headers = OwnedHeaders::new().insert(Header { key: ID_HEADER, value: Some(&record.id) });
        let to_send = BaseRecord::to(TOPIC).partition(record.partition).key(&key).payload(&payload);
        producer.send(to_send.headers(headers)).map_err(|(error, _)| error).context("could not produce")?;
    }
    producer.flush(Duration::from_secs(60)).context("the mock cluster did not accept all events")?;
    let reader = observer(brokers)?;
    for (partition, end) in (0..).zip(plan.end_offsets()) {
        let (low, high) = reader.fetch_watermarks(TOPIC, partition, BROKER_TIMEOUT)?;
        ensure!((low, high) == (0, end), "partition {partition} holds {low}..{high} instead of 0..{end}");
    }
    Ok(())
}

/// Returns a client that reads the group's committed offsets without joining the group.
fn observer(brokers: &str) -> Result<BaseConsumer> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", brokers).set("group.id", GROUP).set("enable.auto.commit", "false");
    config.create().context("could not start the observer")
}

/// Returns the sum of the group's committed offsets.
fn committed_messages(observer: &BaseConsumer) -> Result<u64> {
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_range(TOPIC, 0, PARTITIONS - 1);
    let offsets = observer.committed_offsets(partitions, BROKER_TIMEOUT)?;
    let offset = |element: rdkafka::topic_partition_list::TopicPartitionListElem<'_>| match element.offset() {
        rdkafka::Offset::Offset(offset) => u64::try_from(offset).unwrap_or_default(),
        _ => 0,
    };
    Ok(offsets.elements().into_iter().map(offset).sum())
}

/// Shows a progress bar on a terminal, and plain lines otherwise.
struct Progress {
    bar: ProgressBar,
    /// Whether standard error is not a terminal.
    plain: bool,
    last: String,
}

impl Progress {
    fn new(total: u64) -> Self {
        let plain = !std::io::stderr().is_terminal();
        let bar = ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::stderr());
        if let Ok(style) = ProgressStyle::with_template("{bar:40} {pos}/{len} settled  {msg}") {
            bar.set_style(style);
        }
        Self { bar, plain, last: String::new() }
    }

    fn update(&mut self, settled: u64, message: &str) {
        if self.plain {
            if self.last != message {
                eprintln!("{settled} settled: {message}");
            }
        } else {
            self.bar.set_position(settled);
            self.bar.set_message(message.to_owned());
        }
        message.clone_into(&mut self.last);
    }
}

/// The totals over all worker processes.
#[derive(Default)]
struct RunTotals {
    kills: usize,
    in_flight_at_kills: usize,
    duplicates: u64,
    settled: u64,
    active_ms: u64,
}

impl RunTotals {
    /// Starts worker processes one after another, and kills them as requested, until all messages are settled.
    fn run(
        args: &Args,
        store: &Path,
        brokers: &str,
        plan: &Plan,
        interrupt: &Interrupt,
        progress: &mut Progress,
    ) -> Result<Self> {
        let observer = observer(brokers)?;
        let total = plan.records.len() as u64;
        let mut totals = Self::default();
        let mut kill_at = total / (args.kills as u64 + 1);
        loop {
            let committed_at_start = committed_messages(&observer)?;
            let kill_at_now = (totals.kills < args.kills).then_some(kill_at);
            let mut worker = WorkerProcess::start(store, brokers)?;
            let killed =
                worker.watch(&observer, committed_at_start, total, kill_at_now, interrupt, progress)?;
            totals.add(worker.latest.get());
            if !killed {
                return Ok(totals);
            }
            // The kill released the store's lock, so the store can be read now.
            let interrupted = count_interrupted(store, worker.child.id())?;
            if interrupted > 0 {
                totals.kills += 1;
                totals.in_flight_at_kills += interrupted;
                kill_at = total * (totals.kills as u64 + 1) / (args.kills as u64 + 1);
            } else {
                // The kill interrupted no handler, so it does not count. Try again a little later.
                kill_at += total / 50;
            }
            let settled = committed_messages(&observer)?;
            let message = match interrupted {
                0 => "worker killed between two handlers, which does not count".to_owned(),
                _ => format!("worker killed in the middle of {interrupted} handlers"),
            };
            progress.update(settled, &message);
        }
    }

    fn add(&mut self, status: Status) {
        self.duplicates += status.duplicate;
        self.settled += status.settled;
        self.active_ms += status.active_ms;
    }
}

/// Returns the number of handlers that started in the process `pid` but wrote no ledger row.
fn count_interrupted(store: &Path, pid: u32) -> Result<usize> {
    let journal_counts = JournalCounts::read(store)?;
    let ledger = Ledger::read(store)?;
    let booked_ids: HashSet<&str> = ledger.rows.iter().map(|row| row.id.as_str()).collect();
    Ok(journal_counts.started_by(pid).iter().filter(|id| !booked_ids.contains(id.as_str())).count())
}

struct WorkerProcess {
    child: Child,
    latest: LatestStatus,
}

impl WorkerProcess {
    fn start(store: &Path, brokers: &str) -> Result<Self> {
        let program = std::env::current_exe().context("could not find this program's file")?;
        let mut command = Command::new(program);
        command.arg("--worker").arg(brokers).arg("--store").arg(store);
        // The worker stops when its standard input closes, so it never outlives its parent.
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().context("could not start the worker")?;
        let pipe = child.stdout.take().context("the worker has no standard output")?;
        let (latest, _) = LatestStatus::follow(pipe);
        Ok(Self { child, latest })
    }

    /// Watches the worker until all messages are settled or it is killed. Returns whether it was killed.
    fn watch(
        &mut self,
        observer: &BaseConsumer,
        committed_at_start: u64,
        total: u64,
        kill_at: Option<u64>,
        interrupt: &Interrupt,
        progress: &mut Progress,
    ) -> Result<bool> {
        let mut stall_detector = StallDetector::default();
        loop {
            std::thread::sleep(POLL_INTERVAL);
            interrupt.check()?;
            let status = self.latest.get();
            let settled = committed_at_start + status.settled;
            if let Some(ended) = self.child.try_wait()? {
                // Ctrl-C in a terminal also ends the worker.
                interrupt.check()?;
                bail!("the worker exited unexpectedly: {ended}");
            }
            let joining = status.settled == 0 && status.in_flight == 0;
            let waiting = "joining the consumer group (about 3 s, or about 7 s after a kill, until the old session expires)";
            progress.update(settled.min(total), if joining { waiting } else { "working" });
            if kill_at.is_some_and(|threshold| settled >= threshold) && status.in_flight > 0 {
                return self.kill().map(|()| true);
            }
            // The settled count includes redeliveries, so only the committed offsets prove that the worker is done.
            if settled >= total && committed_messages(observer)? == total {
                return self.stop().map(|()| false);
            }
            stall_detector.check(status)?;
        }
    }

    fn kill(&mut self) -> Result<()> {
        self.child.kill().context("could not kill the worker")?;
        let ended = self.child.wait()?;
        ensure!(ended.signal() == Some(9), "the worker ended before it was killed: {ended}");
        Ok(())
    }

    fn stop(&mut self) -> Result<()> {
        drop(self.child.stdin.take());
        let ended = self.child.wait()?;
        ensure!(ended.success(), "the worker failed during its shutdown: {ended}");
        Ok(())
    }
}

impl Drop for WorkerProcess {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Detects that the worker has stopped settling messages.
#[derive(Default)]
struct StallDetector {
    settled: u64,
    idle_polls: u32,
}

impl StallDetector {
    fn check(&mut self, status: Status) -> Result<()> {
        self.idle_polls = if status.settled == self.settled { self.idle_polls + 1 } else { 0 };
        self.settled = status.settled;
        ensure!(POLL_INTERVAL * self.idle_polls < STALL_TIMEOUT, "nothing was settled for {STALL_TIMEOUT:?}");
        Ok(())
    }
}

/// Builds the report from the journal and the ledger.
fn count(args: &Args, store: &Path, plan: &Plan, totals: &RunTotals) -> Result<Report> {
    let journal_counts = JournalCounts::read(store)?;
    let ledger = Ledger::read(store)?;
    let rows: HashSet<&str> = ledger.rows.iter().map(|row| row.id.as_str()).collect();
    let unknown_ids = rows.iter().filter(|id| !plan.ids.contains(**id)).count();
    ensure!(unknown_ids == 0, "the ledger has {unknown_ids} IDs that were never produced");
    let active_ms = totals.active_ms.max(1);
    Ok(Report {
        deliveries: journal_counts.deliveries,
        distinct: plan.ids.len(),
        handled: journal_counts.starts,
        effects: ledger.rows.len(),
        duplicates: totals.duplicates,
        redelivered: journal_counts.redelivered,
        kills: totals.kills,
        lost: plan.ids.len() - rows.len(),
        doubled: ledger.rows.len() - rows.len(),
        msgs_per_s: (env!("OPT_LEVEL") != "0").then_some(totals.settled * 1000 / active_ms),
        mismatch_reruns: journal_counts.mismatch_reruns,
        in_flight_at_kills: totals.in_flight_at_kills,
        wrong_balances: ledger.wrong_balances(),
        seed: args.seed,
    })
}
