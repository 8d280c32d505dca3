//! Starts RabbitMQ with its own epmd. Version 4.2 is used if it is available, and the system's version otherwise.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::process::Child;
use std::thread::sleep;

use anyhow::{Context, Result, bail, ensure};
use einmal_services::rabbitmq::{Node, Release, V4_PACKAGE as PACKAGE};

use super::super::interrupt;
use super::{Launcher, MAX_POLLS, POLL_INTERVAL, SpawnedService, free_port, tail};

pub(super) fn missing() -> Vec<&'static str> {
    if Release::System.is_installed() { Vec::new() } else { vec!["rabbitmq-server"] }
}

/// Installs RabbitMQ 4 from conda-forge, because Debian has no package for it. Without it, the tests that need it are
/// skipped, or fail if services are required.
fn fetch_rabbitmq_4(launcher: &Launcher<'_>) {
    let folder = Release::v4_dir();
    let install = crate::command::conda_forge(PACKAGE, &folder);
    let Some(mut install) = install.filter(|_| launcher.may_download && !Release::Four.is_installed()) else {
        return;
    };
    eprintln!("fetching {PACKAGE} with micromamba");
    if let Err(error) = launcher.run(&mut install) {
        eprintln!("could not install {PACKAGE}: {error:#}{}", tail(&launcher.log));
        // The next run would mistake a partial installation for a complete one.
        let _ = fs::remove_dir_all(folder);
    }
}

pub(super) fn start(launcher: &Launcher<'_>) -> Result<SpawnedService> {
    fetch_rabbitmq_4(launcher);
    let release = if Release::Four.is_installed() { Release::Four } else { Release::System };
    ensure!(release.is_installed(), "rabbitmq-server or epmd is not installed");
    let (port, distribution, epmd) = (free_port()?, free_port()?, free_port()?);
    let node = Node { release, dir: &launcher.dir, port, distribution, epmd };

    let mut children = vec![("epmd", launcher.spawn(&mut node.epmd())?)];
    let (_, process) = children.first_mut().context("epmd was not started")?;
    wait_for_epmd(process, epmd)?;
    children.push(("rabbitmq", launcher.spawn(&mut node.server("")?)?));
    // Stop the broker first, because it unregisters from epmd when it shuts down.
    children.reverse();
    Ok(SpawnedService { address: node.address(), children, version: None })
}

/// Waits until epmd listens. A broker that finds no epmd would start another one.
fn wait_for_epmd(epmd: &mut Child, port: u16) -> Result<()> {
    for _ in 0..MAX_POLLS {
        interrupt::check()?;
        if let Some(status) = epmd.try_wait()? {
            bail!("epmd exited: {status}");
        }
        if TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok() {
            return Ok(());
        }
        sleep(POLL_INTERVAL);
    }
    bail!("epmd does not listen");
}
