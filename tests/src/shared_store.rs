//! Starts and kills worker processes that share a PostgreSQL store, and checks their effects.

use std::collections::{HashMap, HashSet};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use einmal_postgres::{PostgresConfig, migrate};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::{Service, address_or_skip};
use tokio_postgres::{Client, NoTls};

use crate::running::{POLL_INTERVAL, Progress, WAIT_TIMEOUT};

/// A group of `shared-worker` processes with their own schema. The schema is not dropped if the test fails.
#[allow(missing_debug_implementations, reason = "the client does not implement Debug")]
pub struct SharedStoreWorkers {
    program: &'static str,
    address: String,
    schema: String,
    source: String,
    effect: &'static str,
    client: Client,
    killed: HashSet<u32>,
}

impl SharedStoreWorkers {
    /// Creates a schema for workers that consume `source`. Returns `None` if there is no PostgreSQL, in which case
    /// the test is skipped.
    ///
    /// # Errors
    /// If the schema can't be created.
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

    /// Starts a worker whose clock is `ahead` seconds fast. `instance` makes it a static member of its Kafka group.
    ///
    /// # Errors
    /// If the process can't be started.
    pub fn spawn(&self, instance: Option<&str>, ahead: i64) -> Result<Child> {
        let mut command = Command::new(self.program);
        command.args([&self.address, &self.schema, &self.source, self.effect]).args(instance);
        if ahead != 0 {
            command.env("LD_PRELOAD", FAKETIME).env("FAKETIME", format!("{ahead:+}s"));
            command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        Ok(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?)
    }

    /// Runs a query that returns a single integer. Each `@` in `sql` is replaced with the schema.
    async fn count(&self, sql: &str) -> Result<i64> {
        Ok(self.client.query_one(&sql.replace('@', &self.schema), &[]).await?.get(0))
    }

    /// Runs `action` while no handler can write its effect, so that every handler that starts stays in flight.
    ///
    /// # Errors
    /// If the lock can't be taken or released.
    pub async fn with_effects_blocked<T>(&self, action: impl Future<Output = T>) -> Result<T> {
        self.client.batch_execute(&format!("BEGIN; LOCK {}.ledger", self.schema)).await?;
        let result = action.await;
        self.client.batch_execute("COMMIT").await?;
        Ok(result)
    }

    /// Returns the number of handlers that `worker` has started.
    ///
    /// # Errors
    /// If the query fails.
    pub async fn starts(&self, worker: &Child) -> Result<i64> {
        self.count(&format!("SELECT count(*) FROM @.starts WHERE pid = {}", worker.id())).await
    }

    /// Returns the number of message IDs that have an effect.
    ///
    /// # Errors
    /// If the query fails.
    pub async fn done(&self) -> Result<usize> {
        Ok(self.count("SELECT count(*) FROM (SELECT DISTINCT id FROM @.ledger) ids").await?.try_into()?)
    }

    /// Returns the number of message IDs that `worker` started and that have an effect from another worker.
    ///
    /// # Errors
    /// If the query fails.
    pub async fn taken_over(&self, worker: &Child) -> Result<i64> {
        let sql =
            "SELECT count(DISTINCT s.id) FROM @.starts s JOIN @.ledger l ON l.id = s.id AND l.pid <> s.pid";
        self.count(&format!("{sql} WHERE s.pid = {}", worker.id())).await
    }

    /// Waits until a worker has started more than `before` handlers.
    ///
    /// # Errors
    /// If that does not happen in time.
    pub async fn until_starts(&self, worker: &Child, before: i64) -> Result<()> {
        let more = async {
            while self.starts(worker).await? <= before {
                tokio::time::sleep(TICK).await;
            }
            anyhow::Ok(())
        };
        tokio::time::timeout(WAIT_TIMEOUT, more).await.context("the worker started no further handler")?
    }

    /// Waits until `ids` message IDs have an effect.
    ///
    /// # Errors
    /// If the workers stop making progress.
    pub async fn until_done(&self, ids: usize) -> Result<()> {
        let mut progress = Progress::new("IDs with an effect", ids);
        while !progress.has_reached_target(self.done().await?)? {
            // Poll rarely, because each count scans the whole table and takes CPU time from the workers.
            tokio::time::sleep(10 * POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Kills a worker, and returns the number of its handlers that were interrupted before their effect.
    ///
    /// # Errors
    /// If the worker can't be killed.
    pub async fn kill(&mut self, worker: &mut Child) -> Result<i64> {
        worker.kill()?;
        worker.wait()?;
        self.killed.insert(worker.id());
        let sql =
            "SELECT count(*) FROM @.starts s WHERE NOT EXISTS (SELECT FROM @.ledger l WHERE l.id = s.id)";
        self.count(&format!("{sql} AND s.pid = {}", worker.id())).await
    }

    /// Shuts the workers down gracefully, checks their effects, and returns the number of duplicate effects.
    ///
    /// Every ID must have an effect. In the inbox, no effect may be duplicated. Outside it, a duplicate is allowed
    /// only if a worker was killed or was paused until its lease expired, and never after the outcome was stored.
    ///
    /// # Errors
    /// If a check fails.
    pub async fn end(self, workers: Vec<Child>, ids: &HashSet<String>) -> Result<usize> {
        for mut worker in workers {
            drop(worker.stdin.take());
            let ended = tokio::task::spawn_blocking(move || worker.wait()).await??;
            ensure!(ended.success(), "a worker exited with {ended}");
        }
        let again = "SELECT count(*) FROM @.done d JOIN @.ledger l ON l.id = d.id AND l.fence > d.fence";
        let again = self.count(again).await?;
        ensure!(again == 0, "{again} effects were repeated after their outcome was stored");
        let sql = format!("SELECT id, pid, fence FROM {}.ledger ORDER BY fence", self.schema);
        let rows = self.client.query(&sql, &[]).await?;
        let (mut found, mut last_fence_of_survivors, mut doubled) = (HashSet::new(), HashMap::new(), 0);
        for row in &rows {
            let (id, pid, fence): (String, i64, i64) = (row.get(0), row.get(1), row.get(2));
            if !self.killed.contains(&u32::try_from(pid)?) {
                // The fencing token is the server's time at the claim, in microseconds.
                let since = last_fence_of_survivors.insert(id.clone(), fence).map(|before| fence - before);
                let claim_had_expired = since.is_none_or(|since| since >= MIN_CLAIM_MICROS);
                ensure!(
                    claim_had_expired,
                    "{id} has two effects, {since:?} µs apart, and no kill explains them"
                );
            }
            doubled += usize::from(!found.insert(id));
        }
        ensure!(found == *ids, "{} of {} IDs have an effect", found.len(), ids.len());
        ensure!(self.effect == "dedup" || doubled == 0, "{doubled} effects were duplicated in the inbox");
        self.client.batch_execute(&drop_schema_sql(&self.schema)).await?;
        Ok(doubled)
    }
}

/// The workers' lease, which is how long the keys of a killed worker stay claimed.
pub const LEASE: Duration = Duration::from_secs(2);
/// Half the lease, in microseconds. No worker treats a claim as lost earlier than that.
const MIN_CLAIM_MICROS: i64 = 1_000_000;
const TICK: Duration = Duration::from_millis(5);
/// The path of libfaketime, from Debian's package `faketime`.
pub const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
