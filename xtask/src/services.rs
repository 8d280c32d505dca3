//! `cargo xtask services`: starts and stops the brokers and databases that the tests use.
//!
//! Each service comes from the first source that is available: an address in the environment, programs that are
//! already installed, a local Docker daemon, or programs that the task installs.

mod docker;
mod install;
pub(crate) mod interrupt;
mod process;
mod programs;
mod report;
mod session;
mod state;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::thread;

use anyhow::{Context, Result, anyhow, bail};
use clap::{Subcommand, ValueEnum};
use einmal_services::{Service, SkipAllowlist, probe, redact_url};

use crate::consent;
pub(crate) use install::is_root;
use process::Process;
pub(crate) use programs::{ALL_JARS, Jars, missing as missing_packages};
pub(crate) use report::{Availability, Report, RunningService, are_required};
pub(crate) use session::Session;
use state::{Entry, Host, Lock, ServiceRegistry};

#[derive(Subcommand)]
pub(crate) enum Task {
    /// Find or start services, and print `export` lines with their addresses.
    Up(UpArgs),
    /// Check whether each service responds, and print the `export` lines again.
    Status,
    /// Stop the services that `up` started.
    Down {
        /// Stop only these services: kafka, rabbitmq, postgres, redis, sqs.
        #[arg(long, value_delimiter = ',')]
        only: Vec<Service>,
    },
}

#[derive(clap::Args)]
pub(crate) struct UpArgs {
    /// Start only these services: kafka, rabbitmq, postgres, redis, sqs.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Service>,
    /// How to start the services whose address is not set in the environment.
    #[arg(long, value_enum, default_value_t)]
    from: Provider,
    /// Do not install packages or download anything with Maven.
    #[arg(long)]
    no_install: bool,
    /// Store the data of local programs in memory if there is enough space, and reduce Java's JIT optimisation. This
    /// speeds up tests, but distorts benchmarks.
    #[arg(long)]
    in_memory: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Provider {
    /// Prefer installed programs. For the other services, use Docker if a local daemon responds.
    #[default]
    Any,
    /// Use only Docker.
    Docker,
    /// Use only local programs, and install those that are missing.
    Programs,
}

impl Provider {
    /// Returns the services that start in Docker if a daemon responds. Installed programs are preferred, because the
    /// tests need them anyway, and CI runs only those.
    fn docker_candidates(self, services: &[Service], is_installed: impl Fn(Service) -> bool) -> Vec<Service> {
        match self {
            Self::Any => services.iter().copied().filter(|service| !is_installed(*service)).collect(),
            Self::Docker => services.to_vec(),
            Self::Programs => Vec::new(),
        }
    }
}

/// The services that `bring_up` provides, and how it starts them.
struct StartOptions<'a> {
    services: &'a [Service],
    from: Provider,
    install: bool,
    in_memory: bool,
    /// The task that stops the services when it ends. `None` for `services up`.
    owner: Option<Process>,
}

pub(crate) fn run(root: &Path, task: &Task) -> Result<()> {
    interrupt::catch()?;
    match task {
        Task::Up(up) => {
            let services = selected_or_all(&up.only);
            let UpArgs { from, no_install, in_memory, .. } = *up;
            let options =
                StartOptions { services: &services, from, install: !no_install, in_memory, owner: None };
            let report = bring_up(root, &options)?;
            interrupt::check()?;
            report.print();
            report.print_exports();
            report.ensure_available(&SkipAllowlist::from_env())
        }
        Task::Status => status(root),
        Task::Down { only } => down(root, &selected_or_all(only)),
    }
}

/// Installs Debian packages without starting their daemons. The caller must have asked for [consent].
pub(crate) fn install_packages(root: &Path, packages: &[&str]) -> Result<()> {
    let _lock = Lock::take(root)?;
    let mut state = ServiceRegistry::load(root)?;
    install::recover(&mut state)?;
    install::install(root, &mut state, packages)
}

/// Downloads a server with Maven.
pub(crate) fn fetch_jars(root: &Path, jars: &Jars) -> Result<()> {
    let _lock = Lock::take(root)?;
    programs::fetch_jars(root, jars)
}

fn selected_or_all(only: &[Service]) -> Vec<Service> {
    if only.is_empty() { Service::ALL.to_vec() } else { only.to_vec() }
}

fn down(root: &Path, services: &[Service]) -> Result<()> {
    let _lock = Lock::take(root)?;
    let mut state = ServiceRegistry::load(root)?;
    install::recover(&mut state)?;
    stop(&mut state, services, |_| true)?;
    state.clear_when_empty()
}

/// Stops the services whose entry is selected. A failure to stop one service does not skip the others.
fn stop(
    state: &mut ServiceRegistry,
    services: &[Service],
    is_selected: impl Fn(&Entry) -> bool,
) -> Result<()> {
    let mut failed = Vec::new();
    for service in services.iter().rev() {
        if state.get(*service).is_some_and(&is_selected)
            && let Err(error) = state.stop(*service)
        {
            failed.push(format!("{service}: {error:#}"));
        }
    }
    if !failed.is_empty() {
        bail!("could not stop {}", failed.join("; "));
    }
    Ok(())
}

fn status(root: &Path) -> Result<()> {
    let state = ServiceRegistry::load(root)?;
    let mut report = Report::default();
    for service in Service::ALL {
        let availability = match (service.address(), state.get(service)) {
            (Some(address), _) => probe_given_address(service, address),
            (None, Some(entry)) => match check_alive(service, entry) {
                Ok(()) => Availability::Available(describe(entry)),
                Err(error) => Availability::Failed(format!("{error:#}; run `up` or `down` to clean it up")),
            },
            (None, None) => Availability::Missing("not started".to_owned()),
        };
        report.add(service, availability);
    }
    report.print();
    report.print_exports();
    Ok(())
}

/// Finds or starts services. The failure of a single service is recorded in the report. An error is returned only for
/// a failure that affects all services.
fn bring_up(root: &Path, options: &StartOptions<'_>) -> Result<Report> {
    let _lock = Lock::take(root)?;
    let mut state = ServiceRegistry::load(root)?;
    install::recover(&mut state)?;
    stop_unresponsive(&mut state)?;

    let mut report = Report::default();
    let mut to_start = Vec::new();
    for &service in options.services {
        if let Some(address) = service.address() {
            report.add(service, probe_given_address(service, address));
        } else if let Some(entry) = state.get_mut(service) {
            // Adopt a service whose owner was killed. `services up` adopts every service, so that it keeps running.
            let is_orphaned = entry.owner.as_ref().is_some_and(|owner| !owner.is_alive());
            if is_orphaned || options.owner.is_none() {
                entry.owner.clone_from(&options.owner);
            }
            report.add(service, Availability::Available(describe(entry)));
            state.save()?;
        } else {
            to_start.push(service);
        }
    }

    let candidates =
        options.from.docker_candidates(&to_start, |service| programs::is_installed(root, service));
    if !candidates.is_empty()
        && let Some(daemon) = docker::find()
    {
        start_containers(root, &mut state, options, &daemon, &candidates, &mut report)?;
        to_start.retain(|service| !candidates.contains(service));
    }
    if options.from == Provider::Docker {
        for service in to_start {
            report.add(service, Availability::Missing("no local Docker daemon responds".to_owned()));
        }
    } else {
        start_programs(root, state, options, to_start, &mut report)?;
    }
    Ok(report)
}

/// Stops the services that do not respond, because their task was killed or another process stopped them.
fn stop_unresponsive(state: &mut ServiceRegistry) -> Result<()> {
    for service in Service::ALL {
        let Some(entry) = state.get(service) else {
            continue;
        };
        if let Err(error) = check_alive(service, entry) {
            eprintln!("{service}: {error:#}; cleaning it up");
            state.stop(service)?;
        }
    }
    Ok(())
}

fn check_alive(service: Service, entry: &Entry) -> Result<()> {
    if !entry.ready {
        bail!("the task that started the service ended before the service was ready");
    }
    if let Some(ended) = entry.processes.iter().find(|process| !process.is_alive()) {
        bail!("{} (pid {}) has exited", ended.name, ended.pid);
    }
    probe::server_version(service, &entry.address).context("the service does not respond")?;
    Ok(())
}

fn describe(entry: &Entry) -> RunningService {
    let origin = match entry.host {
        Host::Docker => "Docker",
        Host::Programs => "local programs",
    };
    RunningService {
        address: entry.address.clone(),
        version: entry.version.clone(),
        origin: origin.to_owned(),
    }
}

/// Probes an address from the environment. No response is a failure, because starting another service instead would
/// hide the wrong address.
fn probe_given_address(service: Service, address: String) -> Availability {
    match probe::server_version(service, &address) {
        Ok(version) => Availability::Available(RunningService {
            address,
            version,
            origin: service.variable().to_owned(),
        }),
        Err(error) => {
            let (variable, address) = (service.variable(), redact_url(&address));
            Availability::Failed(format!(
                "{variable}={address}: {error}; unset {variable} to have one started"
            ))
        }
    }
}

/// Stops a service that failed to start. If that fails too, the service stays in the state file, and the error is
/// only printed so that the other services are still reported.
fn stop_or_warn(state: &mut ServiceRegistry, service: Service) {
    if let Err(error) = state.stop(service) {
        eprintln!("{service}: could not be stopped: {error:#}");
    }
}

fn start_containers(
    root: &Path,
    state: &mut ServiceRegistry,
    options: &StartOptions<'_>,
    daemon: &docker::Daemon,
    services: &[Service],
    report: &mut Report,
) -> Result<()> {
    let dir = state.dir()?;
    let ports = programs::ports_for(services)?;
    for (service, port) in &ports {
        let mut entry = Entry::new(Host::Docker, options.owner.clone());
        entry.address = service.address_at("127.0.0.1", *port);
        state.set(*service, entry)?;
    }
    let ids: BTreeMap<_, _> = docker::start(root, daemon, &dir, &ports)?.into_iter().collect();
    // Record all IDs first. Stopping a failed service also removes every container of this run that is not recorded.
    for (service, id) in &ids {
        if let Some(entry) = state.get_mut(*service) {
            entry.container = Some(id.clone());
        }
    }
    state.save()?;
    for (service, _) in ports {
        let started = if ids.contains_key(&service) {
            wait_for_container(state, service)
        } else {
            Err(anyhow!("its container did not start; see above"))
        };
        match (started, state.get(service)) {
            (Ok(()), Some(entry)) => report.add(service, Availability::Available(describe(entry))),
            (Ok(()), None) => {}
            (Err(error), _) => {
                report.add(service, Availability::Failed(format!("{error:#}")));
                stop_or_warn(state, service);
            }
        }
    }
    if interrupt::is_raised() {
        stop(state, services, |_| true)?;
    }
    Ok(())
}

fn wait_for_container(state: &mut ServiceRegistry, service: Service) -> Result<()> {
    let address = state.get(service).context("the service is not in the state file")?.address.clone();
    let version = programs::wait_until_ready(service, &address, || Ok(()))?;
    let entry = state.get_mut(service).context("the service is not in the state file")?;
    entry.version = version;
    entry.ready = true;
    state.save()
}

fn start_programs(
    root: &Path,
    mut state: ServiceRegistry,
    options: &StartOptions<'_>,
    mut services: Vec<Service>,
    report: &mut Report,
) -> Result<()> {
    let packages = |services: &[Service]| {
        let mut packages: Vec<_> =
            services.iter().flat_map(|service| programs::missing(root, *service)).collect();
        packages.sort_unstable();
        packages.dedup();
        packages
    };
    let missing = packages(&services);
    if !missing.is_empty() {
        // A failed installation must not affect the services whose packages are present, so each is checked below.
        let installed = if options.install {
            consent::ask(&[format!("with apt-get, as root: {}", missing.join(" "))])
                .and_then(|()| install::install(root, &mut state, &missing))
        } else {
            Err(anyhow!("installation is disabled by `--no-install`"))
        };
        services.retain(|service| {
            let missing = packages(&[*service]);
            if !missing.is_empty() {
                let cause = installed.as_ref().err().map(|error| format!(": {error:#}")).unwrap_or_default();
                let reason = format!("{} missing{cause}", missing.join(", "));
                report.add(*service, Availability::Missing(reason));
            }
            missing.is_empty()
        });
    }
    interrupt::check()?;

    if options.in_memory && !services.is_empty() {
        state.dir_in(&einmal_services::server_data_dir())?;
    }
    for service in &services {
        state.set(*service, Entry::new(Host::Programs, options.owner.clone()))?;
    }
    let state = Mutex::new(state);
    let results: Vec<_> = thread::scope(|scope| {
        let start = |service| {
            scope.spawn({
                let state = &state;
                move || programs::start(root, state, service, options)
            })
        };
        let running: Vec<_> = services.iter().map(|service| (*service, start(*service))).collect();
        let join = |(service, thread): (Service, thread::ScopedJoinHandle<'_, Result<()>>)| {
            (
                service,
                thread
                    .join()
                    .unwrap_or_else(|_| Err(anyhow!("the thread that started the service panicked"))),
            )
        };
        running.into_iter().map(join).collect()
    });
    let mut state = state.into_inner().unwrap_or_else(PoisonError::into_inner);
    for (service, result) in results {
        match (result, state.get(service)) {
            (Ok(()), Some(entry)) => report.add(service, Availability::Available(describe(entry))),
            (Ok(()), None) => {}
            (Err(error), _) => {
                report.add(service, Availability::Failed(format!("{error:#}")));
                stop_or_warn(&mut state, service);
            }
        }
    }
    if interrupt::is_raised() {
        stop(&mut state, &services, |_| true)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn installed_programs_are_preferred_to_docker() {
        assert!(Provider::Any.docker_candidates(&Service::ALL, |_| true).is_empty());
        let candidates = Provider::Any.docker_candidates(&Service::ALL, |service| service != Service::Kafka);
        assert_eq!(candidates, [Service::Kafka]);
    }

    #[test]
    fn explicit_provider_ignores_what_is_installed() {
        assert_eq!(Provider::Docker.docker_candidates(&Service::ALL, |_| true), Service::ALL);
        assert!(Provider::Programs.docker_candidates(&Service::ALL, |_| false).is_empty());
    }

    #[test]
    fn kafka_is_not_installed_until_its_jars_are_downloaded() {
        let root = tempfile::tempdir().unwrap();
        assert!(!programs::is_installed(root.path(), Service::Kafka));
    }
}
