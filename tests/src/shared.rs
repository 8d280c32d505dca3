//! Worker processes that share a store in PostgreSQL, and what that says of them.

use std::collections::{HashMap, HashSet};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use einmal_postgres::{PostgresConfig, migrate};
use einmal_services::{Service, address_or_skip};
use tokio_postgres::{Client, NoTls};

use crate::running::{LOOK, PATIENCE, Progress};

/// Workers of the program `shared-worker`. Their schema stays when a test fails.
#[allow(missing_debug_implementations, reason = "the client has none")]
pub struct Shared {
    program: &'static str,
    address: String,
    schema: String,
    source: String,
    effect: &'static str,
    client: Client,
    killed: HashSet<u32>,
}

impl Shared {
    /// Workers at `source` with this effect, in a new schema; `None` after the test was written down as skipped.
    ///
    /// # Errors
    /// When the server does not make it.
    pub async fn new(
        test: &str,
        program: &'static str,
        source: String,
        effect: &'static str,
    ) -> Result<Option<Self>> {
        let Some(address) = address_or_skip(Service::Postgres, test) else { return Ok(None) };
        let schema = format!("shared_{:08x}", rand::random::<u32>());
        migrate(&PostgresConfig::builder(&address).schema(&schema).build()?).await?;
        let (client, connection) = tokio_postgres::connect(&address, NoTls).await?;
        tokio::spawn(connection);
        let tables = "CREATE TABLE @.starts (id text, pid int8, fence int8);
            CREATE TABLE @.ledger (LIKE @.starts); CREATE TABLE @.done (LIKE @.starts);";
        client.batch_execute(&tables.replace('@', &schema)).await?;
        Ok(Some(Self { program, address, schema, source, effect, client, killed: HashSet::new() }))
    }

    /// Starts a worker: a static member of this name, where one is given, whose clock is ahead by this many seconds.
    ///
    /// # Errors
    /// When it can't be started.
    pub fn spawn(&self, instance: Option<&str>, ahead: i64) -> Result<Child> {
        let mut command = Command::new(self.program);
        command.args([&self.address, &self.schema, &self.source, self.effect]).args(instance);
        if ahead != 0 {
            command.env("LD_PRELOAD", FAKETIME).env("FAKETIME", format!("{ahead:+}s"));
            command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        Ok(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?)
    }

    async fn count(&self, sql: &str) -> Result<i64> {
        Ok(self.client.query_one(&sql.replace('@', &self.schema), &[]).await?.get(0))
    }

    /// How many handlers this worker has started.
    ///
    /// # Errors
    /// When the server does not answer.
    pub async fn starts(&self, worker: &Child) -> Result<i64> {
        self.count(&format!("SELECT count(*) FROM @.starts WHERE pid = {}", worker.id())).await
    }

    /// How many ids have their effect.
    ///
    /// # Errors
    /// When the server does not answer.
    pub async fn done(&self) -> Result<usize> {
        Ok(self.count("SELECT count(*) FROM (SELECT DISTINCT id FROM @.ledger) ids").await?.try_into()?)
    }

    /// How many ids were started by this worker and have their effect by another.
    ///
    /// # Errors
    /// When the server does not answer.
    pub async fn taken_over(&self, worker: &Child) -> Result<i64> {
        let sql =
            "SELECT count(DISTINCT s.id) FROM @.starts s JOIN @.ledger l ON l.id = s.id AND l.pid <> s.pid";
        self.count(&format!("{sql} WHERE s.pid = {}", worker.id())).await
    }

    /// Waits until a worker has started more than `before` handlers.
    ///
    /// # Errors
    /// When it never has.
    pub async fn until_starts(&self, worker: &Child, before: i64) -> Result<()> {
        let more = async {
            while self.starts(worker).await? <= before {
                tokio::time::sleep(TICK).await;
            }
            anyhow::Ok(())
        };
        tokio::time::timeout(PATIENCE, more).await.context("the worker starts nothing")?
    }

    /// Waits until so many ids have their effect.
    ///
    /// # Errors
    /// When there are no more of them.
    pub async fn until_done(&self, ids: usize) -> Result<()> {
        let mut progress = Progress::new("ids that are done", ids);
        while !progress.is_all(self.done().await?)? {
            // Each count reads the whole ledger, on the cores that the workers need.
            tokio::time::sleep(10 * LOOK).await;
        }
        Ok(())
    }

    /// Kills a worker, and says how many handlers that cut off before their effect.
    ///
    /// # Errors
    /// When it can't be killed.
    pub async fn kill(&mut self, worker: &mut Child) -> Result<i64> {
        worker.kill()?;
        worker.wait()?;
        self.killed.insert(worker.id());
        let sql =
            "SELECT count(*) FROM @.starts s WHERE NOT EXISTS (SELECT FROM @.ledger l WHERE l.id = s.id)";
        self.count(&format!("{sql} AND s.pid = {}", worker.id())).await
    }

    /// Stops the workers in order, and looks at the ledger: every id is there, and none twice but, outside of the inbox,
    /// by a worker that was killed, or that stood still until its lease was over, and in no case after an outcome was
    /// stored. How many effects came twice.
    ///
    /// # Errors
    /// When it is not so.
    pub async fn end(self, workers: Vec<Child>, ids: &HashSet<String>) -> Result<usize> {
        for mut worker in workers {
            drop(worker.stdin.take());
            let ended = tokio::task::spawn_blocking(move || worker.wait()).await??;
            ensure!(ended.success(), "a worker ended with {ended}");
        }
        let again = "SELECT count(*) FROM @.done d JOIN @.ledger l ON l.id = d.id AND l.fence > d.fence";
        let again = self.count(again).await?;
        ensure!(again == 0, "{again} effects came again after their outcome was stored");
        let sql = format!("SELECT id, pid, fence FROM {}.ledger ORDER BY fence", self.schema);
        let rows = self.client.query(&sql, &[]).await?;
        let (mut found, mut last_fence_of_survivors, mut doubled) = (HashSet::new(), HashMap::new(), 0);
        for row in &rows {
            let (id, pid, fence): (String, i64, i64) = (row.get(0), row.get(1), row.get(2));
            if !self.killed.contains(&u32::try_from(pid)?) {
                // A fence is the server's time of the claim, in microseconds.
                let since = last_fence_of_survivors.insert(id.clone(), fence).map(|before| fence - before);
                let lapsed = since.is_none_or(|since| since >= MIN_CLAIM_MICROS);
                ensure!(lapsed, "{id} has two effects, {since:?} µs apart, and no death explains them");
            }
            doubled += usize::from(!found.insert(id));
        }
        ensure!(found == *ids, "{} ids are done, of {}", found.len(), ids.len());
        ensure!(self.effect == "dedup" || doubled == 0, "{doubled} effects came twice in the inbox");
        self.client.batch_execute(&format!("DROP SCHEMA {} CASCADE", self.schema)).await?;
        Ok(doubled)
    }
}

/// Whoever is killed holds its keys for as long.
pub const LEASE: Duration = Duration::from_secs(2);
/// Half the lease, in microseconds: no holder lets go of it earlier by itself.
const MIN_CLAIM_MICROS: i64 = 1_000_000;
const TICK: Duration = Duration::from_millis(5);
/// Debian's package `faketime` has it.
pub const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
