//! `cargo xtask services`: the brokers and databases that tests talk to.
//!
//! Each is found in this order: an address in the environment, a local Docker daemon, programs of this machine.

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
use einmal_services::{Exempt, Service, probe, shown};

use crate::consent;
pub(crate) use install::is_root;
use process::Process;
pub(crate) use programs::{has_kafka_jars, missing as missing_packages};
pub(crate) use report::{RunningService, Availability, Report, required};
pub(crate) use session::Session;
use state::{Entry, Host, Lock, ServiceRegistry};

#[derive(Subcommand)]
pub(crate) enum Task {
    /// Find or start services, and write `export` lines with their addresses.
    Up(UpArgs),
    /// Ask each whether it answers, and write the `export` lines again.
    Status,
    /// Stop what `up` started.
    Down {
        /// These only: kafka, rabbitmq, postgres, redis.
        #[arg(long, value_delimiter = ',')]
        only: Vec<Service>,
    },
}

#[derive(clap::Args)]
pub(crate) struct UpArgs {
    /// These only: kafka, rabbitmq, postgres, redis.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Service>,
    /// Where to start what the environment has no address for.
    #[arg(long, value_enum, default_value_t)]
    from: Provider,
    /// Install nothing, and fetch nothing with Maven either.
    #[arg(long)]
    no_install: bool,
    /// Keep the data of programs in memory, where there is room, and let Java optimise little: quicker for tests, wrong for benchmarks.
    #[arg(long)]
    in_memory: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Provider {
    /// In Docker when a local daemon answers, else out of programs of this machine.
    #[default]
    Any,
    /// In Docker, or not at all.
    Docker,
    /// Out of programs of this machine, whether there is Docker or not.
    Programs,
}

/// What is asked of `bring_up`.
struct StartOptions<'a> {
    services: &'a [Service],
    from: Provider,
    install: bool,
    in_memory: bool,
    /// The task that will stop them.
    owner: Option<Process>,
}

pub(crate) fn run(root: &Path, task: &Task) -> Result<()> {
    interrupt::catch()?;
    match task {
        Task::Up(up) => {
            let services = chosen(&up.only);
            let UpArgs { from, no_install, in_memory, .. } = *up;
            let options = StartOptions { services: &services, from, install: !no_install, in_memory, owner: None };
            let report = bring_up(root, &options)?;
            interrupt::check()?;
            report.print();
            report.exports();
            report.ensure_available(&Exempt::from_env())
        }
        Task::Status => status(root),
        Task::Down { only } => down(root, &chosen(only)),
    }
}

/// Installs Debian packages without starting their daemons. The caller has asked for [consent].
pub(crate) fn install_packages(root: &Path, packages: &[&str]) -> Result<()> {
    let _lock = Lock::take(root)?;
    let mut state = ServiceRegistry::load(root)?;
    install::recover(&mut state)?;
    install::install(root, &mut state, packages)
}

/// Downloads Kafka with Maven.
pub(crate) fn fetch_kafka(root: &Path) -> Result<()> {
    let _lock = Lock::take(root)?;
    programs::fetch_kafka(root)
}

fn chosen(only: &[Service]) -> Vec<Service> {
    if only.is_empty() { Service::ALL.to_vec() } else { only.to_vec() }
}

fn down(root: &Path, services: &[Service]) -> Result<()> {
    let _lock = Lock::take(root)?;
    let mut state = ServiceRegistry::load(root)?;
    install::recover(&mut state)?;
    stop(&mut state, services, |_| true)?;
    state.clear_when_empty()
}

/// Stops each of them for which the entry is meant. They all get their turn.
fn stop(state: &mut ServiceRegistry, services: &[Service], is_selected: impl Fn(&Entry) -> bool) -> Result<()> {
    let mut failed = Vec::new();
    for service in services.iter().rev() {
        if state.get(*service).is_some_and(&is_selected)
            && let Err(error) = state.stop(*service)
        {
            failed.push(format!("{service}: {error:#}"));
        }
    }
    if !failed.is_empty() {
        bail!("not stopped: {}", failed.join("; "));
    }
    Ok(())
}

fn status(root: &Path) -> Result<()> {
    let state = ServiceRegistry::load(root)?;
    let mut report = Report::default();
    for service in Service::ALL {
        let outcome = match (service.address(), state.get(service)) {
            (Some(address), _) => probe_given_address(service, address),
            (None, Some(entry)) => match check_alive(service, entry) {
                Ok(()) => Availability::Available(describe(entry)),
                Err(error) => Availability::Failed(format!("{error:#}; `up` or `down` clears it away")),
            },
            (None, None) => Availability::Missing("not started".to_owned()),
        };
        report.add(service, outcome);
    }
    report.print();
    report.exports();
    Ok(())
}

/// Finds or starts what is wanted. What fails is in the report; an error is for what concerns all.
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
            // Of a `test` that was killed, or of `up`, which keeps what it has.
            let is_orphaned = entry.owner.as_ref().is_some_and(|owner| !owner.alive());
            if is_orphaned || options.owner.is_none() {
                entry.owner.clone_from(&options.owner);
            }
            report.add(service, Availability::Available(describe(entry)));
            state.save()?;
        } else {
            to_start.push(service);
        }
    }

    let daemon = if to_start.is_empty() || options.from == Provider::Programs { None } else { docker::find() };
    match daemon {
        Some(daemon) => start_containers(root, &mut state, options, &daemon, &to_start, &mut report)?,
        None if options.from == Provider::Docker => {
            for service in to_start {
                report.add(service, Availability::Missing("no local Docker daemon answers".to_owned()));
            }
        }
        None => start_programs(root, state, options, to_start, &mut report)?,
    }
    Ok(report)
}

/// Stops what no longer answers, or never did: its task was killed, or somebody else stopped it.
fn stop_unresponsive(state: &mut ServiceRegistry) -> Result<()> {
    for service in Service::ALL {
        let Some(entry) = state.get(service) else {
            continue;
        };
        if let Err(error) = check_alive(service, entry) {
            eprintln!("{service}: {error:#}; clearing it away");
            state.stop(service)?;
        }
    }
    Ok(())
}

fn check_alive(service: Service, entry: &Entry) -> Result<()> {
    if !entry.ready {
        bail!("the task that started it did not see its end");
    }
    if let Some(ended) = entry.processes.iter().find(|process| !process.alive()) {
        bail!("{} (pid {}) has ended", ended.name, ended.pid);
    }
    probe::ask(service, &entry.address).context("it does not answer")?;
    Ok(())
}

fn describe(entry: &Entry) -> RunningService {
    let origin = match entry.host {
        Host::Docker => "Docker",
        Host::Programs => "programs of this machine",
    };
    RunningService { address: entry.address.clone(), version: entry.version.clone(), origin: origin.to_owned() }
}

/// An address that was given and does not answer is a fault: to start another service would hide it.
fn probe_given_address(service: Service, address: String) -> Availability {
    match probe::ask(service, &address) {
        Ok(version) => Availability::Available(RunningService { address, version, origin: service.variable().to_owned() }),
        Err(error) => {
            let (variable, address) = (service.variable(), shown(&address));
            Availability::Failed(format!("{variable}={address}: {error}; unset {variable} to have one started"))
        }
    }
}

/// What can't be stopped now stays written down, and must not hide how the others fare.
fn stop_or_warn(state: &mut ServiceRegistry, service: Service) {
    if let Err(error) = state.stop(service) {
        eprintln!("{service}: not stopped: {error:#}");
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
    // All first: who gives up on one removes the containers of this run that nobody wrote down.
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
    if interrupt::raised() {
        stop(state, services, |_| true)?;
    }
    Ok(())
}

fn wait_for_container(state: &mut ServiceRegistry, service: Service) -> Result<()> {
    let address = state.get(service).context("a service that nobody asked for")?.address.clone();
    let version = programs::wait_until_ready(service, &address, || Ok(()))?;
    let entry = state.get_mut(service).context("a service that nobody asked for")?;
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
        // One service that can't be had must not cost the others: who lacks something is told apart below.
        let installed = if options.install {
            consent::ask(&[format!("with apt-get, as root: {}", missing.join(" "))])
                .and_then(|()| install::install(root, &mut state, &missing))
        } else {
            Err(anyhow!("not to be installed"))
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
        state.dir_in(&einmal_services::place_of_servers())?;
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
            (service, thread.join().unwrap_or_else(|_| Err(anyhow!("its start panicked"))))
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
    if interrupt::raised() {
        stop(&mut state, &services, |_| true)?;
    }
    Ok(())
}
