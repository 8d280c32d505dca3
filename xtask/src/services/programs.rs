//! Starts services from locally installed programs, in a temporary directory and on free loopback ports.

mod elasticmq;
mod jvm;
mod kafka;
mod postgres;
mod rabbitmq;
mod redis;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use einmal_services::redis::Flavour;
use einmal_services::{Service, free_port, probe, which};

use super::interrupt;
use super::process::{MARKER_VARIABLE, Process};
use super::state::{ServiceRegistry, folder};
pub(crate) use jvm::Jars;

/// The servers that Maven downloads. Tests also start their own Kafka brokers from these jars.
pub(crate) const ALL_JARS: [Jars; 2] = [kafka::JARS, elasticmq::JARS];

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a starting service is probed. The limit is high, because a broker starts slowly while the machine is
/// busy with a build.
const MAX_POLLS: usize = 1200;

/// Runs the programs of one service in its directory, with their output in its log.
struct Launcher<'a> {
    root: &'a Path,
    /// The service's data directory, which is removed when the service is stopped.
    dir: PathBuf,
    log: PathBuf,
    /// Whether missing programs may be downloaded.
    may_download: bool,
    is_for_tests: bool,
}

/// A service whose processes are running, but which may not respond yet.
struct SpawnedService {
    address: String,
    children: Vec<(&'static str, Child)>,
    /// The version, for a service that does not report it itself.
    version: Option<String>,
}

/// Returns the Debian packages that the service needs and that are not installed.
pub(crate) fn missing(root: &Path, service: Service) -> Vec<&'static str> {
    match service {
        Service::Kafka => kafka::JARS.missing(root),
        Service::RabbitMq => rabbitmq::missing(),
        Service::Postgres => postgres::missing(),
        Service::Redis => redis::missing(),
        Service::Sqs => elasticmq::JARS.missing(root),
    }
}

/// Returns whether the service can start without an installation or a download.
pub(super) fn is_installed(root: &Path, service: Service) -> bool {
    let has_server = match service {
        Service::Kafka => kafka::JARS.are_downloaded(root),
        Service::Sqs => elasticmq::JARS.are_downloaded(root),
        // The system's Redis may be too old for Einmal's store.
        Service::Redis => Flavour::Redis.program().is_some(),
        Service::RabbitMq | Service::Postgres => true,
    };
    has_server && missing(root, service).is_empty()
}

pub(super) fn fetch_jars(root: &Path, jars: &Jars) -> Result<()> {
    let log = folder(root).join("logs").join("maven.log");
    File::create(&log).with_context(|| log.display().to_string())?;
    let dir = tempfile::tempdir()?;
    let launcher = Launcher { root, dir: dir.path().to_owned(), log, may_download: true, is_for_tests: true };
    jars.resolve(&launcher)
        .map(drop)
        .with_context(|| format!("Maven did not fetch {}{}", jars.name, tail(&launcher.log)))
}

/// Starts a service, waits until it responds, and records its version. The processes are recorded in the state file
/// as soon as they run.
pub(super) fn start(
    root: &Path,
    state: &Mutex<ServiceRegistry>,
    service: Service,
    options: &super::StartOptions<'_>,
) -> Result<()> {
    let lock = || state.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = lock().dir()?.join(service.name());
    fs::create_dir(&dir).with_context(|| dir.display().to_string())?;
    let log = folder(root).join("logs").join(format!("{service}.log"));
    File::create(&log).with_context(|| log.display().to_string())?;
    let launcher =
        Launcher { root, dir, log, may_download: options.install, is_for_tests: options.in_memory };

    let mut started = match service {
        Service::Kafka => kafka::start(&launcher),
        Service::RabbitMq => rabbitmq::start(&launcher),
        Service::Postgres => postgres::start(&launcher),
        Service::Redis => redis::start(&launcher),
        Service::Sqs => elasticmq::start(&launcher),
    }
    .map_err(|error| error.context(launcher.failure_message(service)))?;
    {
        let mut state = lock();
        let entry = state.get_mut(service).context("the service is not in the state file")?;
        entry.address.clone_from(&started.address);
        entry.processes =
            started.children.iter().filter_map(|(name, child)| Process::from_pid(name, child.id())).collect();
        state.save()?;
    }
    let reported_version = wait_for_service(service, &mut started)
        .map_err(|error| error.context(launcher.failure_message(service)))?;
    let mut state = lock();
    let entry = state.get_mut(service).context("the service is not in the state file")?;
    entry.version = match started.version {
        Some(version) => format!("{version} ({reported_version})"),
        None => reported_version,
    };
    entry.ready = true;
    state.save()
}

fn wait_for_service(service: Service, started: &mut SpawnedService) -> Result<String> {
    wait_until_ready(service, &started.address, || {
        for (name, child) in &mut started.children {
            if let Some(status) = child.try_wait()? {
                bail!("{name} exited: {status}");
            }
        }
        Ok(())
    })
}

/// Probes a service until it responds, and returns its version. Fails early if `check_processes` fails.
pub(super) fn wait_until_ready(
    service: Service,
    address: &str,
    mut check_processes: impl FnMut() -> Result<()>,
) -> Result<String> {
    let mut last = None;
    for _ in 0..MAX_POLLS {
        interrupt::check()?;
        check_processes()?;
        match probe::server_version(service, address) {
            Ok(version) => return Ok(version),
            Err(error) => last = Some(error),
        }
        sleep(POLL_INTERVAL);
    }
    let last = last.map_or_else(String::new, |error| format!(": {error}"));
    bail!("the service does not respond{last}")
}

impl Launcher<'_> {
    /// Starts a long-running program.
    fn spawn(&self, command: &mut Command) -> Result<Child> {
        self.prepare(command)?.spawn().with_context(|| format!("could not start {}", name(command)))
    }

    /// Runs a program to completion.
    fn run(&self, command: &mut Command) -> Result<()> {
        let mut child = self.spawn(command)?;
        loop {
            if let Some(status) = child.try_wait()? {
                if !status.success() {
                    bail!("{}: {status}", name(command));
                }
                return Ok(());
            }
            if interrupt::is_raised() {
                child.kill()?;
            }
            sleep(POLL_INTERVAL);
        }
    }

    fn prepare<'c>(&self, command: &'c mut Command) -> Result<&'c mut Command> {
        let out = File::options().append(true).open(&self.log)?;
        Ok(command
            .current_dir(&self.dir)
            .env(MARKER_VARIABLE, &self.dir)
            .stdin(Stdio::null())
            .stdout(out.try_clone()?)
            .stderr(out)
            // A separate process group keeps Ctrl-C from reaching the service. The task shuts it down gracefully.
            .process_group(0))
    }

    fn failure_message(&self, service: Service) -> String {
        format!("{service} did not start{}", tail(&self.log))
    }
}

fn name(command: &Command) -> String {
    Path::new(command.get_program()).file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Returns the last lines of a log, formatted for an error message.
pub(super) fn tail(log: &Path) -> String {
    const LINES: usize = 20;
    let text = fs::read(log).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default();
    let lines: Vec<_> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    let last = lines.get(lines.len().saturating_sub(LINES)..).unwrap_or_default();
    if last.is_empty() {
        return String::new();
    }
    format!("\n--- the end of {}\n{}\n---", log.display(), last.join("\n"))
}

/// Returns a different free port for each service's container.
pub(super) fn ports_for(services: &[Service]) -> Result<Vec<(Service, u16)>> {
    let services: BTreeSet<Service> = services.iter().copied().collect();
    services.into_iter().map(|service| Ok((service, free_port()?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_tail_has_the_last_20_lines() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("log");
        assert_eq!(tail(&log), "");
        fs::write(&log, (0..100).map(|line| format!("line {line}\n")).collect::<String>()).unwrap();
        let end = tail(&log);
        assert!(end.contains("line 99") && end.contains("line 80") && !end.contains("line 79"));
    }

    #[test]
    fn service_that_exits_immediately_fails_without_waiting() {
        let child = Command::new("false").spawn().unwrap();
        let address = Service::Redis.address_at("127.0.0.1", free_port().unwrap());
        let mut started = SpawnedService { address, children: vec![("false", child)], version: None };
        let error = wait_for_service(Service::Redis, &mut started).unwrap_err();
        assert!(error.to_string().contains("false exited"), "{error:#}");
    }
}
