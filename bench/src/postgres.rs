//! Runs a dedicated PostgreSQL server for a benchmark, and connects to it.

#![allow(clippy::missing_errors_doc, reason = "every function fails if the server fails")]

use std::path::Path;

use anyhow::{Context, Result};
use einmal_postgres::tokio_postgres::{Client, NoTls, connect};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use einmal_services::postgres::Cluster;
use tempfile::TempDir;

/// The server settings that the benchmarks override. All other settings have PostgreSQL's defaults.
const SETTINGS: [&str; 3] = ["shared_buffers=1GB", "max_wal_size=8GB", "autovacuum_naptime=10s"];

/// Opens a connection to the server at `address`.
pub async fn client(address: &str) -> Result<Client> {
    let (client, connection) = connect(address, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// A PostgreSQL server that is stopped on drop.
#[derive(Debug)]
pub struct Server {
    // This field comes first, so that the server stops before its directory is removed.
    cluster: Cluster,
    data_dir: TempDir,
}

impl Server {
    /// Starts a server with its data in a new directory below `dir`.
    pub fn start(dir: &Path) -> Result<Self> {
        Self::start_with_sync_delay(dir, 0)
    }

    /// Starts a server on which the fsync of each commit takes `micros` microseconds longer.
    pub fn start_with_sync_delay(dir: &Path, micros: u32) -> Result<Self> {
        Self::start_with(dir, &[&format!("commit_delay={micros}"), "commit_siblings=0"])
    }

    /// Starts a server with further `settings`.
    pub fn start_with(dir: &Path, settings: &[&str]) -> Result<Self> {
        let data_dir = tempfile::tempdir_in(dir)?;
        let cluster = Cluster::make(data_dir.path())?
            .context("PostgreSQL is not installed: install the package `postgresql`")?;
        cluster.start(&[SETTINGS.as_slice(), settings].concat())?;
        Ok(Self { cluster, data_dir })
    }

    /// Returns the server's URL.
    #[must_use]
    pub fn address(&self) -> String {
        self.cluster.address()
    }

    /// Opens a new connection.
    pub async fn client(&self) -> Result<Client> {
        client(&self.address()).await
    }

    /// Migrates the schema, and connects a store with durable claims.
    pub async fn store(&self) -> Result<PostgresStore> {
        let config = PostgresConfig::builder(self.cluster.address()).durable_claims(true).build()?;
        migrate(&config).await?;
        Ok(PostgresStore::connect(config).await?)
    }

    /// Returns the ID of the server's main process.
    pub fn pid(&self) -> Result<u32> {
        let file = std::fs::read_to_string(self.data_dir.path().join("data/postmaster.pid"))?;
        Ok(file.lines().next().context("the server's PID file is empty")?.parse()?)
    }

    /// Stops the server as a crash would, starts it without a sync delay, and waits until it has recovered.
    pub fn crash_and_restart(&self) -> Result<()> {
        self.cluster.kill()?;
        let started = self.cluster.start(&SETTINGS);
        // `pg_ctl` stops waiting after a minute, but a longer recovery continues. Status 1 means "starting up".
        loop {
            match self.cluster.client("pg_isready").output()?.status.code() {
                Some(0) => return Ok(()),
                Some(1) => std::thread::sleep(std::time::Duration::from_millis(200)),
                _ => return Ok(started?),
            }
        }
    }

    /// Returns the server's version and settings, for the heading of a table.
    pub async fn describe(&self) -> Result<String> {
        let sql = "SELECT current_setting('server_version'), current_setting('fsync'), \
                   current_setting('synchronous_commit'), current_setting('commit_delay')";
        let row = self.client().await?.query_one(sql, &[]).await?;
        let [version, fsync, commit, delay] = [0, 1, 2, 3].map(|column| row.get::<_, String>(column));
        let settings = SETTINGS.join(", ");
        Ok(format!(
            "PostgreSQL {version}, fsync {fsync}, synchronous_commit {commit}, commit_delay {delay} µs, {settings}"
        ))
    }
}
