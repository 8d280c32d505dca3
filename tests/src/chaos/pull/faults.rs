//! Runs the workers of one queue, injects the faults, and confirms that they took effect.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use einmal::{Clock, SystemClock};
use einmal_services::proxy::{Direction, Flow};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tokio::time::{sleep, timeout};
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Row};

use super::{DEADLINE, Message, Queue};
use crate::chaos::inbox::Worker;
use crate::chaos::run::Settings;
use crate::inbox_worker::{Config, Consumer, GATED_PREFIX, Mode, Transactions};
use crate::running::{POLL_INTERVAL, WAIT_TIMEOUT, until};

const WORKERS: usize = 3;
/// How often a kind of fault is injected without being confirmed, before the run fails for lack of it.
const MAX_MISSES: usize = 10;
const FIND_ROW: &str = "SELECT FROM ledger WHERE id = $1";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Fault {
    /// The worker gets SIGKILL before it can commit.
    KillWorker,
    /// The worker gets SIGSTOP before it can commit, and continues when another worker has handled the redelivery.
    FreezeWorker,
    /// The server gets SIGKILL, and a handler commits before it is restarted.
    KillServer,
    /// Connections are reset and refused for longer than the deadline, while a handler commits.
    Cut,
    /// One direction's bytes are discarded while a handler commits, and then the connections are reset.
    Swallow,
    /// The worker gets SIGTERM during a handler, and exits successfully.
    TerminateWorker,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Count {
    injected: usize,
    /// How often the fault happened as described. On a busy machine, the handler can commit too late.
    pub(super) confirmed: usize,
}

pub(super) type Counts = BTreeMap<Fault, Count>;

pub(super) struct Injector<'a> {
    settings: &'a Settings,
    queue: &'a dyn Queue,
    postgres: &'a str,
    ledger: &'a Client,
    random: StdRng,
    workers: BTreeMap<usize, Worker>,
    /// The gated messages and their successors.
    pub(super) sent: Vec<Message>,
}

impl<'a> Injector<'a> {
    pub(super) fn start(
        settings: &'a Settings,
        queue: &'a dyn Queue,
        postgres: &'a str,
        ledger: &'a Client,
    ) -> Result<Self> {
        let random = StdRng::seed_from_u64(settings.seed);
        let mut injector =
            Self { settings, queue, postgres, ledger, random, workers: BTreeMap::new(), sent: Vec::new() };
        (0..WORKERS).try_for_each(|index| injector.spawn(index))?;
        Ok(injector)
    }

    /// Starts a worker with random settings. PostgreSQL shows its index as the `application_name`.
    fn spawn(&mut self, index: usize) -> Result<()> {
        let transactions = [Transactions::PerMessage, Transactions::Shared, Transactions::Batch];
        let consumer = Consumer {
            source: self.queue.source(),
            scope: self.queue.name().to_owned(),
            mode: if self.random.random() { Mode::ClaimFirst } else { Mode::SingleWrite },
            transactions: *transactions.choose(&mut self.random).context("no kind of transaction")?,
            is_ordered: self.random.random() || self.queue.is_fifo(),
            is_serializable: false,
        };
        tracing::info!(index, ?consumer, "starting a worker");
        let config = Config {
            postgres: format!("{}?application_name={index}", self.postgres),
            schema: self.queue.name().to_owned(),
            lease: DEADLINE,
            consumers: vec![consumer],
            poison: None,
        };
        self.workers.insert(index, Worker(config.spawn(&self.settings.worker)?));
        Ok(())
    }

    /// Injects each kind of fault until it is confirmed, and then random ones for the rest of the time.
    pub(super) async fn run(&mut self) -> Result<Counts> {
        let mut faults =
            vec![Fault::KillWorker, Fault::FreezeWorker, Fault::Cut, Fault::Swallow, Fault::TerminateWorker];
        faults.extend(self.queue.server().map(|_| Fault::KillServer));
        let mut counts: Counts = faults.iter().map(|fault| (*fault, Count::default())).collect();
        // Kills are three times as likely as each other fault.
        faults.extend([Fault::KillWorker; 2]);
        let (end, mut last) = (SystemClock.monotonic() + self.settings.time, None);
        loop {
            self.until_every_worker_writes().await.with_context(|| format!("after the fault {last:?}"))?;
            let missing =
                counts.iter().find(|(_, count)| count.confirmed == 0 && count.injected < MAX_MISSES);
            let drawn = faults.choose(&mut self.random).filter(|_| SystemClock.monotonic() < end);
            last = missing.map(|(fault, _)| fault).or(drawn).copied();
            let Some(fault) = last else { return Ok(counts) };
            let is_confirmed = self.inject(fault).await.with_context(|| format!("during {fault:?}"))?;
            let count = counts.entry(fault).or_default();
            count.injected += 1;
            count.confirmed += usize::from(is_confirmed);
        }
    }

    /// Without this wait, the other workers would hide one that never recovers from a fault.
    async fn until_every_worker_writes(&self) -> Result<()> {
        let since: SystemTime = self.ledger.query_one("SELECT now()", &[]).await?.get(0);
        for index in 0..WORKERS {
            let sql = "SELECT FROM ledger WHERE written_at > $1 AND worker = $2 LIMIT 1";
            let row = self.until_row(sql, &[&since, &index.to_string()]).await;
            row.with_context(|| format!("worker {index} handles no messages"))?;
        }
        Ok(())
    }

    /// Injects a fault, and returns whether it is confirmed.
    async fn inject(&mut self, fault: Fault) -> Result<bool> {
        let (id, index) = self.send_gated_message().await?;
        sleep(Duration::from_millis(self.random.random_range(0..200))).await;
        tracing::info!(queue = self.queue.name(), ?fault, id, index, "injecting a fault");
        let (proxy, outage) = (self.queue.proxy(), DEADLINE.mul_f64(self.random.random_range(0.1..0.6)));
        let was_uncommitted = self.ledger.query(FIND_ROW, &[&id]).await?.is_empty();
        let has_hit = match fault {
            Fault::KillWorker | Fault::TerminateWorker => {
                let is_graceful = fault == Fault::TerminateWorker;
                self.signal(index, if is_graceful { Signal::TERM } else { Signal::KILL })?;
                self.open_gate().await?;
                self.until_exit(index, is_graceful).await?;
                self.spawn(index)?;
                true
            }
            Fault::FreezeWorker => {
                self.signal(index, Signal::STOP)?;
                self.open_gate().await?;
                let row = self.until_row("SELECT worker FROM ledger WHERE id = $1", &[&id]).await;
                let writer: String = row.with_context(|| format!("no other worker has handled {id}"))?.get(0);
                self.signal(index, Signal::CONT)?;
                writer != index.to_string()
            }
            Fault::KillServer => {
                self.queue.server().context("no server")?.kill();
                until("the connections to close", || Ok(proxy.open() == 0)).await?;
                let has_committed = self.commits_during(outage, &id).await?;
                self.queue.server().context("no server")?.restart()?;
                has_committed
            }
            Fault::Cut => {
                let refused = proxy.refused();
                proxy.down();
                let has_committed = self.commits_during(DEADLINE + outage, &id).await?;
                proxy.resume();
                has_committed && proxy.refused() > refused
            }
            Fault::Swallow => {
                let swallowed = proxy.swallowed();
                proxy.set(
                    if self.random.random() { Direction::ToBroker } else { Direction::ToClient },
                    Flow::Swallow,
                );
                let has_committed = self.commits_during(outage, &id).await?;
                proxy.cut();
                proxy.resume();
                has_committed && proxy.swallowed() > swallowed
            }
        };
        Ok(was_uncommitted && has_hit)
    }

    /// Publishes a gated message, and successors in its group that could overtake it. Returns its ID, and the index of
    /// the worker whose handler waits at the gate.
    async fn send_gated_message(&mut self) -> Result<(String, usize)> {
        let group = format!("{}-{}", self.queue.name(), self.sent.len());
        let id = format!("{GATED_PREFIX}{group}");
        self.ledger.execute("SELECT pg_advisory_lock(hashtext($1))", &[&id]).await?;
        let ids = [id.clone(), format!("second-{group}"), format!("third-{group}")];
        let messages = ids.map(|id| Message { id, group: group.clone() });
        self.queue.publish(&messages).await?;
        self.sent.extend(messages);
        let sql = "SELECT application_name FROM pg_stat_get_activity(NULL)
            WHERE wait_event = 'advisory' AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
        let row =
            self.until_row(sql, &[]).await.with_context(|| format!("no handler has started for {id}"))?;
        Ok((id, row.get::<_, &str>(0).parse()?))
    }

    async fn open_gate(&self) -> Result<()> {
        Ok(self.ledger.batch_execute("SELECT pg_advisory_unlock_all()").await?)
    }

    /// Lets the gated handler continue, and returns whether it has committed at the end of the outage.
    async fn commits_during(&self, outage: Duration, id: &str) -> Result<bool> {
        self.open_gate().await?;
        sleep(outage).await;
        Ok(!self.ledger.query(FIND_ROW, &[&id]).await?.is_empty())
    }

    async fn until_row(&self, sql: &str, parameters: &[&(dyn ToSql + Sync)]) -> Result<Row> {
        let row = async {
            loop {
                match self.ledger.query(sql, parameters).await?.pop() {
                    Some(row) => return Ok(row),
                    None => sleep(2 * POLL_INTERVAL).await,
                }
            }
        };
        timeout(WAIT_TIMEOUT, row).await?
    }

    fn signal(&mut self, index: usize, signal: Signal) -> Result<()> {
        let Worker(child) = self.workers.get_mut(&index).context("no worker")?;
        ensure!(child.try_wait()?.is_none(), "worker {index} exited unexpectedly");
        Ok(kill_process(Pid::from_child(child), signal)?)
    }

    async fn until_exit(&mut self, index: usize, is_graceful: bool) -> Result<()> {
        let Worker(child) = self.workers.get_mut(&index).context("no worker")?;
        // `wait` alone would close the standard input, which also ends the worker.
        until("the worker's exit", || Ok(child.try_wait()?.is_some())).await?;
        let status = child.wait()?;
        ensure!(status.success() == is_graceful, "worker {index} ended with {status}");
        Ok(())
    }

    pub(super) async fn stop_workers(&mut self) -> Result<()> {
        (0..WORKERS).try_for_each(|index| self.signal(index, Signal::TERM))?;
        for index in 0..WORKERS {
            self.until_exit(index, true).await?;
        }
        Ok(())
    }
}
