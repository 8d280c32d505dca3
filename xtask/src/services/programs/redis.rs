//! Starts Redis. The conda-forge build is preferred to the system's, because the Redis of Debian 12 is too old for
//! Einmal's store.

use std::process::Command;

use anyhow::{Context, Result};
use einmal_services::Service;
use einmal_services::redis::Flavour;

use super::{Launcher, SpawnedService, free_port, which};
use crate::command::conda_forge;

pub(super) fn missing() -> Vec<&'static str> {
    let found = Flavour::Redis.program().or_else(|| which("micromamba")).or_else(|| which("redis-server"));
    if found.is_some() { Vec::new() } else { vec!["redis-server"] }
}

pub(super) fn start(launcher: &Launcher<'_>) -> Result<SpawnedService> {
    let install = conda_forge(Flavour::Redis.names().2, &Flavour::Redis.folder());
    if let Some(mut install) = install.filter(|_| launcher.may_download && Flavour::Redis.program().is_none())
    {
        launcher.run(&mut install)?;
    }
    let program = Flavour::Redis
        .program()
        .or_else(|| which("redis-server"))
        .context("redis-server is not installed")?;
    let port = free_port()?;
    let mut command = Command::new(program);
    command
        .args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--daemonize", "no"])
        .args(["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--dir"])
        .arg(&launcher.dir)
        // CI sets this variable for rustc's allocator, not for that of Redis.
        .env_remove("MALLOC_CONF");
    let child = launcher.spawn(&mut command)?;
    let address = Service::Redis.address_at("127.0.0.1", port);
    Ok(SpawnedService { address, children: vec![("redis-server", child)], version: None })
}
