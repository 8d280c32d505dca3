//! Starts the generator's PostgreSQL, MariaDB and Redis servers, and dumps their data.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use einmal_services::postgres::Cluster;
use einmal_services::redis::{Flavour, Server};

/// Starts a server that logs every statement as JSON.
pub fn start_postgres(folder: &Path) -> Result<Cluster> {
    let server = Cluster::make(folder)?.context("PostgreSQL is not installed: run `cargo xtask setup`")?;
    server.start(&[
        "log_statement=all",
        "log_destination=jsonlog",
        "logging_collector=on",
        "log_filename=all.log",
    ])?;
    Ok(server)
}

/// Writes `statements.sql`, with the prepared statements that the release ran on its own tables.
pub fn dump_statements(folder: &Path, directory: &Path) -> Result<()> {
    let log = std::fs::read_to_string(folder.join("data/log/all.json"))?;
    let statement = |line: &str| {
        let entry: serde_json::Value = serde_json::from_str(line).ok()?;
        let (_, sql) = entry.get("message")?.as_str()?.strip_prefix("execute ")?.split_once(": ")?;
        sql.contains("einmal").then(|| sql.trim().to_owned())
    };
    let statements: Vec<_> = log.lines().filter_map(statement).collect::<BTreeSet<_>>().into_iter().collect();
    Ok(std::fs::write(directory.join("statements.sql"), statements.join(";\n"))?)
}

/// Writes `dump.sql`.
pub fn dump_postgres(server: &Cluster, directory: &Path) -> Result<()> {
    let dump = output(server.client("pg_dump").args(["--inserts", "--no-owner", "--no-privileges"]))?;
    // Lines that start with a backslash are commands for psql, which the tests don't use.
    let lines: Vec<_> = dump.lines().filter(|line| !line.starts_with('\\')).collect();
    Ok(std::fs::write(directory.join("dump.sql"), lines.join("\n"))?)
}

pub fn start_mariadb() -> Result<einmal_services::mariadb::Server> {
    let program =
        einmal_services::which("mariadbd").context("MariaDB is not installed: run `cargo xtask setup`")?;
    Ok(einmal_services::mariadb::Server::start(&program)?)
}

pub fn mosquitto() -> Result<PathBuf> {
    einmal_services::mosquitto::program().context("Mosquitto is not installed: run `cargo xtask setup`")
}

pub fn start_redis(folder: &Path) -> Result<Server> {
    let program = Flavour::Redis.program().context("Redis is not installed: run `cargo xtask setup`")?;
    let mut server = Server::new(&program, folder, &[])?;
    server.start()?;
    Ok(server)
}

/// Writes `dump.rdb`.
pub fn dump_redis(server: &Server, directory: &Path) -> Result<()> {
    let client = Flavour::Redis.program().context("Redis is not installed")?.with_file_name("redis-cli");
    output(Command::new(client).args(["-u", &server.address(), "--rdb"]).arg(directory.join("dump.rdb")))
        .map(drop)
}

fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("could not start {command:?}"))?;
    ensure!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
