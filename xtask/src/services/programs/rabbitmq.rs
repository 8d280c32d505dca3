//! RabbitMQ, with an epmd of its own: 4.2 where it can be had, else the system's.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::process::Child;
use std::thread::sleep;

use anyhow::{Context, Result, bail, ensure};
use einmal_services::rabbitmq::{Node, PACKAGE_OF_FOUR as PACKAGE, Release};

use super::super::interrupt;
use super::{POLL_INTERVAL, MAX_POLLS, Launcher, SpawnedService, free_port, tail};

pub(super) fn missing() -> Vec<&'static str> {
    if Release::System.is_here() { Vec::new() } else { vec!["rabbitmq-server"] }
}

/// Debian has no RabbitMQ 4, and conda-forge has. Without it the tests that need it are skipped, or fail where services
/// are required.
fn fetch_rabbitmq_4(launcher: &Launcher<'_>) {
    let folder = Release::folder_of_four();
    let install = crate::command::conda_forge(PACKAGE, &folder);
    let Some(mut install) = install.filter(|_| launcher.fetch && !Release::Four.is_here()) else { return };
    eprintln!("fetching {PACKAGE} with micromamba");
    if let Err(error) = launcher.run(&mut install) {
        eprintln!("no {PACKAGE}: {error:#}{}", tail(&launcher.log));
        // Half of it would be taken for the whole.
        let _ = fs::remove_dir_all(folder);
    }
}

pub(super) fn start(launcher: &Launcher<'_>) -> Result<SpawnedService> {
    fetch_rabbitmq_4(launcher);
    let release = if Release::Four.is_here() { Release::Four } else { Release::System };
    ensure!(release.is_here(), "no rabbitmq-server here, or no epmd");
    let (port, distribution, epmd) = (free_port()?, free_port()?, free_port()?);
    let node = Node { release, dir: &launcher.dir, port, distribution, epmd };

    let mut children = vec![("epmd", launcher.spawn(&mut node.epmd())?)];
    let (_, process) = children.first_mut().context("epmd was not started")?;
    wait_for(process, epmd)?;
    children.push(("rabbitmq", launcher.spawn(&mut node.server("")?)?));
    // The broker first: it takes its leave from epmd.
    children.reverse();
    Ok(SpawnedService { address: node.address(), children, version: None })
}

/// Until epmd listens: a broker that finds none starts its own.
fn wait_for(epmd: &mut Child, port: u16) -> Result<()> {
    for _ in 0..MAX_POLLS {
        interrupt::check()?;
        if let Some(status) = epmd.try_wait()? {
            bail!("epmd ended: {status}");
        }
        if TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok() {
            return Ok(());
        }
        sleep(POLL_INTERVAL);
    }
    bail!("epmd does not listen");
}
