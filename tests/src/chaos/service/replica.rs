//! One replica: its process, which is restarted as an orchestrator would restart it, its links, and its log.

use std::fs::{self, File};
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use einmal::{Clock, SystemClock};
use einmal_services::free_port;
use einmal_services::proxy::Proxy;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::broker::Broker;
use super::store::Store;
use super::{Settings, bad_deploy};
use crate::chaos::inbox::Worker;

/// The time within which a replica must exit after SIGTERM. The service promises 25 seconds, and the rest is for a busy
/// machine.
pub(super) const EXIT_TIMEOUT: Duration = Duration::from_secs(35);
/// The pause before a replica that has exited by itself is started again.
const RESTART_DELAY: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The service logs this line at the end of its start.
const STARTED: &str = "the service has started";
/// The store's report of a failover's loss, which lasts for a quarter of an hour even if the messages were reread.
const LOSS_REPORT: &str = "PostgreSQL has lost confirmed outcomes";

/// One life of a replica.
struct Process {
    worker: Worker,
    /// The length of the log before this process started.
    log_start: usize,
    has_met_database_outage: bool,
    terminated_at: Option<Duration>,
}

pub(super) struct Replica {
    name: String,
    command: Command,
    process: Option<Process>,
    /// The time from which a new process may start, or `None` while a fault keeps the replica down.
    start_at: Option<Duration>,
    ops: SocketAddr,
    log_path: PathBuf,
    log: File,
    pub(super) broker_link: Proxy,
    pub(super) database_link: Option<Proxy>,
    pub(super) has_database_link_fault: bool,
    /// The number of starts that failed while the database was unreachable.
    pub(super) failed_starts: usize,
    /// The exits that nothing excuses, and the shutdowns that hung.
    pub(super) violations: Vec<String>,
}

fn argument(value: impl ValueEnum) -> Result<String> {
    Ok(value.to_possible_value().context("the value has no name")?.get_name().to_owned())
}

impl Replica {
    /// Prepares a replica, which the first call of [`supervise`](Self::supervise) starts.
    pub(super) async fn new(
        name: String,
        settings: &Settings,
        broker: &dyn Broker,
        broker_link: Proxy,
        other_ports: &[u16],
        store: &Store,
        logs: &Path,
    ) -> Result<Self> {
        let database_link = store.link().await?;
        let ops = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()?));
        let log_path = logs.join(format!("{name}.log"));
        let log = File::options().create(true).append(true).open(&log_path)?;

        let mut command = Command::new(&settings.worker);
        // An inherited variable could change a default, or name another broker.
        command.env_clear().envs([broker.variable(&broker_link, other_ports)]);
        command.arg(argument(settings.broker)?).args(broker.names());
        command.arg(argument(settings.store)?).arg(store.address(database_link.as_ref()));
        command.arg(argument(settings.handler)?).arg(bad_deploy::switch(logs));
        command.arg(ops.to_string()).stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log.try_clone()?);
        Ok(Self {
            name,
            command,
            process: None,
            start_at: Some(Duration::ZERO),
            ops,
            log_path,
            log,
            broker_link,
            database_link,
            has_database_link_fault: false,
            failed_starts: 0,
            violations: Vec::new(),
        })
    }

    /// Writes a line of the run between the replica's own.
    pub(super) fn note(&self, line: &str) -> Result<()> {
        Ok((&self.log).write_all(format!("CHAOS {line}\n").as_bytes())?)
    }

    /// Sends a signal to the process. A replica that is waiting for its restart has none.
    pub(super) fn signal(&self, signal: Signal) -> Result<()> {
        let Some(process) = &self.process else { return Ok(()) };
        Ok(kill_process(Pid::from_child(&process.worker.0), signal)?)
    }

    /// Kills the process, and keeps the replica down until [`allow_start`](Self::allow_start).
    pub(super) fn kill(&mut self) {
        self.start_at = None;
        self.process = None;
    }

    /// Kills the process, which is restarted unless another fault keeps the replica down.
    pub(super) fn crash(&mut self) -> Result<()> {
        self.process = None;
        self.note("the process dies with the primary")
    }

    /// Begins a graceful shutdown, and keeps the replica down until [`allow_start`](Self::allow_start).
    pub(super) fn terminate(&mut self) -> Result<()> {
        self.start_at = None;
        if let Some(process) = &mut self.process {
            process.terminated_at.get_or_insert(SystemClock.monotonic());
        }
        self.signal(Signal::TERM)
    }

    pub(super) const fn allow_start(&mut self) {
        self.start_at = Some(Duration::ZERO);
    }

    pub(super) const fn has_process(&self) -> bool {
        self.process.is_some()
    }

    /// Judges an exit of the process, and starts a new process when that is due.
    pub(super) fn supervise(&mut self, is_database_down: bool) -> Result<()> {
        let now = SystemClock.monotonic();
        let is_database_unreachable = is_database_down || self.has_database_link_fault;
        let Some(mut process) = self.process.take() else {
            if self.start_at.is_some_and(|start_at| start_at <= now) {
                self.process = Some(self.spawn(is_database_unreachable)?);
            }
            return Ok(());
        };
        process.has_met_database_outage |= is_database_unreachable;
        if let Some(status) = process.worker.0.try_wait()? {
            return self.judge_exit(&process, status);
        }
        if process.terminated_at.is_some_and(|terminated_at| now - terminated_at > EXIT_TIMEOUT) {
            self.violations.push(format!("{} did not exit within {EXIT_TIMEOUT:?} of SIGTERM", self.name));
            return self.note("the shutdown hangs, so the process is killed");
        }
        self.process = Some(process);
        Ok(())
    }

    fn spawn(&mut self, is_database_unreachable: bool) -> Result<Process> {
        self.note("a new process starts")?;
        let log_start = usize::try_from(self.log.metadata()?.len())?;
        let child = self.command.spawn().with_context(|| self.command.get_program().display().to_string())?;
        Ok(Process {
            worker: Worker(child),
            log_start,
            has_met_database_outage: is_database_unreachable,
            terminated_at: None,
        })
    }

    fn judge_exit(&mut self, process: &Process, status: ExitStatus) -> Result<()> {
        let output = self.log_from(process.log_start)?;
        self.note(&format!("the process has ended with {status}"))?;
        if process.terminated_at.is_some() {
            // SIGTERM ends a process that has no handler for it yet, and the run itself sends SIGKILL.
            let is_from_run = |signal| [Signal::TERM, Signal::KILL].map(Signal::as_raw).contains(&signal);
            if !status.signal().is_none_or(is_from_run) {
                self.violations.push(format!("{} crashed during its shutdown with {status}", self.name));
            }
            return Ok(());
        }
        self.start_at = Some(SystemClock.monotonic() + RESTART_DELAY);
        if process.has_met_database_outage && !output.contains(STARTED) {
            self.failed_starts += 1;
        } else {
            let last_line = output.lines().next_back().unwrap_or_default();
            self.violations.push(format!("{} exited by itself with {status}: {last_line}", self.name));
        }
        Ok(())
    }

    fn log_from(&self, start: usize) -> Result<String> {
        let bytes = fs::read(&self.log_path)?;
        Ok(String::from_utf8_lossy(bytes.get(start..).unwrap_or_default()).into_owned())
    }

    /// Returns the lines of the log that contain one of `patterns`.
    pub(super) fn log_lines(&self, patterns: &[&str]) -> Result<Vec<String>> {
        let log = self.log_from(0)?;
        let lines = log.lines().filter(|line| patterns.iter().any(|pattern| line.contains(pattern)));
        Ok(lines.map(|line| format!("{}: {line}", self.name)).collect())
    }

    /// Returns `None` if the replica is ready and reports no health issue, and otherwise describes its health.
    pub(super) async fn health_issues(&self, has_failed_over: bool) -> Option<String> {
        let is_expected = |reason: &String| has_failed_over && reason.contains(LOSS_REPORT);
        match timeout(PROBE_TIMEOUT, probe(self.ops)).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(Health { ready: true, reasons }) if reasons.iter().all(is_expected) => None,
            Ok(Health { ready, reasons }) => Some(format!("{} has ready={ready} and {reasons:?}", self.name)),
            Err(error) => Some(format!("{} does not respond to its probe: {error}", self.name)),
        }
    }
}

/// The body of a response of `/ready`.
#[derive(Deserialize)]
struct Health {
    ready: bool,
    reasons: Vec<String>,
}

async fn probe(address: SocketAddr) -> Result<Health> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /ready HTTP/1.0\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (_, body) = response.split_once("\r\n\r\n").context("the response has no body")?;
    Ok(serde_json::from_str(body)?)
}
