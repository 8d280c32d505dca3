//! PostgreSQL: a cluster of its own.

use anyhow::{Context, Result};
use einmal_services::Service;
use einmal_services::postgres::Programs;

use super::{Launcher, SpawnedService, free_port};

pub(super) fn missing() -> Vec<&'static str> {
    if Programs::are_here() { Vec::new() } else { vec!["postgresql"] }
}

pub(super) fn start(launcher: &Launcher<'_>) -> Result<SpawnedService> {
    let programs = Programs::find().context(
        "no initdb and postgres here; or you are root, which it refuses, and it has no user `postgres`",
    )?;
    programs.give(&launcher.dir).with_context(|| launcher.dir.display().to_string())?;
    let data = launcher.dir.join("data");
    launcher.run(
        programs
            .command("initdb")
            // Who can reach loopback may log in: there is nothing in it, and no password to keep.
            .args(["--auth=trust", "--username=einmal", "--encoding=UTF8", "--locale=C.UTF-8", "--no-sync"])
            .arg("--pgdata")
            .arg(&data),
    )?;
    let port = free_port()?;
    let child = launcher.spawn(
        programs
            .command("postgres")
            .arg("-D")
            .arg(&data)
            .args(["-p", &port.to_string(), "-c", "listen_addresses=127.0.0.1"])
            // A dozen tests run at once, each with the connections of several workers.
            .args(["-c", "max_connections=500"])
            // No socket in a folder that others share.
            .args(["-c", "unix_socket_directories="]),
    )?;
    let address = Service::Postgres.address_at("127.0.0.1", port);
    Ok(SpawnedService { address, children: vec![("postgres", child)], version: None })
}
