//! Creates and starts a temporary PostgreSQL cluster.

use anyhow::{Context, Result};
use einmal_services::Service;
use einmal_services::images::{POSTGRES_CONNECTIONS, POSTGRES_SEARCH_PATH};
use einmal_services::postgres::Programs;

use super::{Launcher, SpawnedService, free_port};

pub(super) fn missing() -> Vec<&'static str> {
    if Programs::are_installed() { Vec::new() } else { vec!["postgresql"] }
}

pub(super) fn start(launcher: &Launcher<'_>) -> Result<SpawnedService> {
    let programs = Programs::find().context(
        "initdb and postgres are not installed, or you are root and there is no user `postgres` to run them as",
    )?;
    programs.chown_dir(&launcher.dir).with_context(|| launcher.dir.display().to_string())?;
    let data = launcher.dir.join("data");
    launcher.run(
        programs
            .command("initdb")
            // Trust every loopback connection. The cluster has no valuable data, and no password has to be stored.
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
            .args(["-c", POSTGRES_CONNECTIONS, "-c", POSTGRES_SEARCH_PATH])
            // Do not create a Unix socket in a shared directory.
            .args(["-c", "unix_socket_directories="]),
    )?;
    let address = Service::Postgres.address_at("127.0.0.1", port);
    Ok(SpawnedService { address, children: vec![("postgres", child)], version: None })
}
