//! The server, and the store in it.

#![allow(clippy::missing_errors_doc, reason = "each fails when the server does")]

use std::path::Path;

use anyhow::{Context, Result};
use einmal_postgres::tokio_postgres::{Client, NoTls, connect};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use einmal_services::postgres::Cluster;
use tempfile::TempDir;

/// As a server of this size would have them; all else is PostgreSQL's own.
const SETTINGS: [&str; 3] = ["shared_buffers=1GB", "max_wal_size=8GB", "autovacuum_naptime=10s"];

/// A benchmark's own.
#[derive(Debug)]
pub struct Server {
    /// Dropped before its folder.
    pub cluster: Cluster,
    place: TempDir,
}

impl Server {
    /// `sync_delay`: how much longer than this disk's a sync takes, in microseconds.
    pub fn start(dir: &Path, sync_delay: u32) -> Result<Self> {
        let place = tempfile::tempdir_in(dir)?;
        let cluster =
            Cluster::make(place.path())?.context("no PostgreSQL on this machine: install `postgresql`")?;
        let delay = [format!("commit_delay={sync_delay}"), "commit_siblings=0".to_owned()];
        let settings: Vec<&str> = SETTINGS.into_iter().chain(delay.iter().map(String::as_str)).collect();
        cluster.start(&settings)?;
        Ok(Self { cluster, place })
    }

    /// A new connection.
    pub async fn client(&self) -> Result<Client> {
        let (client, connection) = connect(&self.cluster.address(), NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    /// The store with its own settings, or with claims whose commit is not waited for.
    pub async fn store(&self, durable_claims: bool) -> Result<PostgresStore> {
        let config =
            PostgresConfig::builder(self.cluster.address()).durable_claims(durable_claims).build()?;
        migrate(&config).await?;
        Ok(PostgresStore::connect(config).await?)
    }

    /// Seconds of CPU that its processes have used, those that have ended too.
    pub fn cpu(&self) -> Result<f64> {
        let file = std::fs::read_to_string(self.place.path().join("data/postmaster.pid"))?;
        let first = file.lines().next().context("the server has no process")?;
        let ticks = |process: std::fs::DirEntry| {
            let stat = std::fs::read_to_string(process.path().join("stat")).ok()?;
            // Behind the name: the parent is the second, the times are the twelfth to fifteenth.
            let fields: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
            let times = fields
                .get(11..15)
                .filter(|_| process.file_name() == first || fields.get(1) == Some(&first))?;
            Some(times.iter().flat_map(|time| time.parse::<f64>()).sum::<f64>())
        };
        Ok(std::fs::read_dir("/proc")?.flatten().filter_map(ticks).sum::<f64>() / 100.0)
    }

    /// Its version and settings.
    pub async fn told(&self) -> Result<String> {
        let sql = "SELECT current_setting('server_version'), current_setting('fsync'), \
                   current_setting('synchronous_commit'), current_setting('commit_delay')";
        let row = self.client().await?.query_one(sql, &[]).await?;
        let [version, fsync, commit, delay] = [0, 1, 2, 3].map(|at| row.get::<_, String>(at));
        let settings = SETTINGS.join(", ");
        Ok(format!(
            "PostgreSQL {version}, fsync {fsync}, synchronous_commit {commit}, each sync {delay} µs longer, {settings}"
        ))
    }
}
