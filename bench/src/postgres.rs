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
        let data_dir = tempfile::tempdir_in(dir)?;
        let cluster = Cluster::make(data_dir.path())?
            .context("PostgreSQL is not installed: install the package `postgresql`")?;
        let delay = format!("commit_delay={micros}");
        cluster.start(&[SETTINGS.as_slice(), &[&delay, "commit_siblings=0"]].concat())?;
        Ok(Self { cluster, data_dir })
    }

    /// Returns the server's URL.
    #[must_use]
    pub fn address(&self) -> String {
        self.cluster.address()
    }

    /// Opens a new connection.
    pub async fn client(&self) -> Result<Client> {
        let (client, connection) = connect(&self.cluster.address(), NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    /// Migrates the schema, and connects a store with durable claims.
    pub async fn store(&self) -> Result<PostgresStore> {
        let config = PostgresConfig::builder(self.cluster.address()).durable_claims(true).build()?;
        migrate(&config).await?;
        Ok(PostgresStore::connect(config).await?)
    }

    /// Returns the CPU time of all the server's processes in seconds, including those that have exited.
    pub fn cpu_seconds(&self) -> Result<f64> {
        let file = std::fs::read_to_string(self.data_dir.path().join("data/postmaster.pid"))?;
        let postmaster_pid = file.lines().next().context("the server's PID file is empty")?;
        let ticks = |process: std::fs::DirEntry| {
            let stat = std::fs::read_to_string(process.path().join("stat")).ok()?;
            // Counting from after the process name, field 2 is the parent's PID, and fields 12 to 15 are CPU times.
            let fields: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
            let times = fields.get(11..15).filter(|_| {
                process.file_name() == postmaster_pid || fields.get(1) == Some(&postmaster_pid)
            })?;
            Some(times.iter().flat_map(|time| time.parse::<f64>()).sum::<f64>())
        };
        // The times are in clock ticks, of which there are 100 per second.
        Ok(std::fs::read_dir("/proc")?.flatten().filter_map(ticks).sum::<f64>() / 100.0)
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
