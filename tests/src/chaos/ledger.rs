//! Compares the logs that the worker processes write with the store and the broker, and collects violations.

use std::collections::{HashMap, HashSet};

use anyhow::{Context, Result};
use einmal::claim::{Phase, Stage};
use einmal::{DedupKey, DedupStore, MessageId, Scope, SledConfig, SledStore};

use crate::log_broker::{id_of, is_rejected};
use crate::worker_files::{Tail, WorkerDir};

/// How a worker process exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// It was killed with SIGKILL.
    Killed,
    /// It shut down gracefully.
    Graceful,
}

/// Everything that the workers have logged so far. Each worker process is one incarnation, and the fields that end in
/// `_now` cover only the current one.
#[derive(Debug)]
pub struct Ledger {
    dir: WorkerDir,
    partitions: usize,
    starts: Tail,
    settled: Tail,
    cancelled: Tail,
    summaries: Tail,
    /// The number of handler runs for each message ID.
    pub runs: HashMap<String, usize>,
    /// The number of runs that were killed or cancelled, for each message ID.
    pub interrupted_runs: HashMap<String, usize>,
    /// The total number of runs that a kill interrupted.
    pub interrupted_by_kills: usize,
    /// The incarnation that first settled each message ID.
    settled_in: HashMap<String, usize>,
    settled_numbers: HashSet<usize>,
    /// For each partition, the offset below which all messages are settled.
    settled_up_to: Vec<usize>,
    /// For each partition, the committed offset at the last check.
    committed: Vec<usize>,
    incarnation: usize,
    started_now: HashMap<String, usize>,
    ids_settled_in_run: HashSet<String>,
    cancelled_now: HashMap<String, usize>,
    settlements_in_run: usize,
    /// A description of each violated guarantee.
    pub violations: Vec<String>,
}

impl Ledger {
    /// Creates a ledger for the workers that log to `dir`.
    #[must_use]
    pub fn new(dir: WorkerDir, partitions: usize) -> Self {
        let tails = [dir.starts(), dir.settled(), dir.cancelled(), dir.summaries()].map(Tail::new);
        let [starts, settled, cancelled, summaries] = tails;
        Self {
            dir,
            partitions,
            starts,
            settled,
            cancelled,
            summaries,
            runs: HashMap::new(),
            interrupted_runs: HashMap::new(),
            interrupted_by_kills: 0,
            settled_in: HashMap::new(),
            settled_numbers: HashSet::new(),
            settled_up_to: vec![0; partitions],
            committed: vec![0; partitions],
            incarnation: 0,
            started_now: HashMap::new(),
            ids_settled_in_run: HashSet::new(),
            cancelled_now: HashMap::new(),
            settlements_in_run: 0,
            violations: Vec::new(),
        }
    }

    /// Returns the number of messages that have been settled.
    #[must_use]
    pub fn settled(&self) -> usize {
        self.settled_numbers.len()
    }

    /// Reads the new lines of the workers' logs.
    ///
    /// # Errors
    /// If a log can't be read.
    pub fn read(&mut self) -> Result<()> {
        for line in self.starts.read_new()? {
            let id = line.split(' ').next().context("no id")?.to_owned();
            if self.settled_in.get(&id).is_some_and(|settled| *settled < self.incarnation) {
                self.violations.push(format!("{id} was settled before and ran again"));
            }
            *self.runs.entry(id.clone()).or_default() += 1;
            *self.started_now.entry(id).or_default() += 1;
        }
        for line in self.cancelled.read_new()? {
            let id = line.split(' ').next().context("no id")?.to_owned();
            *self.interrupted_runs.entry(id.clone()).or_default() += 1;
            *self.cancelled_now.entry(id).or_default() += 1;
        }
        for line in self.settled.read_new()? {
            let number: usize = line.split(' ').next().context("no number")?.parse()?;
            let id = id_of(number);
            self.settled_numbers.insert(number);
            self.settled_in.entry(id.clone()).or_insert(self.incarnation);
            self.ids_settled_in_run.insert(id);
            self.settlements_in_run += 1;
        }
        Ok(())
    }

    /// Compares the logs of an incarnation that has exited with the store. Returns the number of runs that its exit
    /// interrupted.
    ///
    /// # Errors
    /// If a log or the store can't be read.
    pub async fn check_after_exit(&mut self, exit: Exit) -> Result<usize> {
        self.read()?;
        let store = SledStore::open(SledConfig::new(self.dir.store())?).await?;
        let cancelled_runs = std::mem::take(&mut self.cancelled_now);
        let mut interrupted = 0;
        for (id, runs) in std::mem::take(&mut self.started_now) {
            if has_outcome(&store, &id).await? {
                continue;
            }
            let left = runs.saturating_sub(cancelled_runs.get(&id).copied().unwrap_or_default());
            if exit == Exit::Killed {
                *self.interrupted_runs.entry(id).or_default() += left;
                interrupted += left;
            } else if left > 0 {
                self.violations.push(format!("{id} ran without being cancelled, but has no outcome"));
            }
        }
        for id in std::mem::take(&mut self.ids_settled_in_run) {
            if !has_outcome(&store, &id).await? {
                self.violations.push(format!("{id} is settled, but has no outcome in the store"));
            }
        }
        store.close().await?;
        self.check_summary(exit)?;
        self.interrupted_by_kills += interrupted;
        self.settlements_in_run = 0;
        self.incarnation += 1;
        Ok(interrupted)
    }

    /// After a graceful shutdown, checks that the worker's counters add up and match the settled messages in its log.
    fn check_summary(&mut self, exit: Exit) -> Result<()> {
        let lines = self.summaries.read_new()?;
        if exit == Exit::Killed {
            return Ok(());
        }
        let counts: serde_json::Value =
            serde_json::from_str(lines.last().context("the worker logged no counters")?)?;
        let count = |name| counts.get(name).and_then(serde_json::Value::as_u64).context("no such counter");
        // A dead letter whose first publication was not confirmed is published again without another run.
        let without_run = count("dead_lettered_without_run")?;
        // This sum covers all ways in which these workers settle a delivery.
        let settled = count("ran_ok")? + count("ran_failed")? + count("duplicate")? + without_run;
        let settles = self.settlements_in_run as u64;
        let adds_up = count("in_flight")? == 0
            && count("received")? == settled + count("unsettled")?
            && settled == settles;
        if !adds_up {
            self.violations.push(format!("{settles} messages were settled, but the counters are {counts}"));
        }
        Ok(())
    }

    /// Checks that no committed offset passes an unsettled message or moves backwards.
    pub fn check_commits(&mut self, committed: &[usize]) {
        for (partition, end) in committed.iter().copied().enumerate() {
            let (Some(settled_up_to), Some(before)) =
                (self.settled_up_to.get_mut(partition), self.committed.get_mut(partition))
            else {
                continue;
            };
            while self.settled_numbers.contains(&(*settled_up_to * self.partitions + partition)) {
                *settled_up_to += 1;
            }
            if end > *settled_up_to {
                self.violations
                    .push(format!("partition {partition}: {end} committed, {settled_up_to} settled"));
            }
            if end < *before {
                self.violations.push(format!("partition {partition} went back from {before} to {end}"));
            }
            *before = end;
        }
    }

    /// Compares the rows in the store with the `produced` messages, at the end of a run.
    ///
    /// # Errors
    /// If the store can't be read.
    pub async fn rows(&self, produced: usize) -> Result<Rows> {
        let store = SledStore::open(SledConfig::new(self.dir.store())?).await?;
        let view = store.view("ledger")?;
        let mut rows: HashMap<String, usize> = HashMap::new();
        let mut after = None;
        loop {
            let page = view.scan(after.as_deref(), 10_000)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            for (_, id) in page {
                *rows.entry(String::from_utf8(id.to_vec())?).or_default() += 1;
            }
        }
        let ids: HashSet<_> = (0..produced).map(id_of).collect();
        let (rejected, expected): (HashSet<_>, HashSet<_>) = ids.into_iter().partition(|id| is_rejected(id));
        Ok(Rows {
            lost: expected.iter().filter(|id| !rows.contains_key(*id)).count(),
            doubled: rows.values().filter(|count| **count > 1).count(),
            made_up: rows.keys().filter(|id| !expected.contains(*id)).count(),
            distinct: expected.len() + rejected.len(),
            rejected,
        })
    }

    /// Returns the number of repeated runs, and how many of them are not explained by a kill or a cancellation.
    #[must_use]
    pub fn reruns(&self) -> (usize, usize) {
        let reruns = |runs: &usize| runs.saturating_sub(1);
        let all = self.runs.values().map(reruns).sum();
        let explained = |id| self.interrupted_runs.get(id).copied().unwrap_or_default();
        let unexplained = self.runs.iter().map(|(id, runs)| reruns(runs).saturating_sub(explained(id))).sum();
        (all, unexplained)
    }
}

/// A summary of the rows that the handler wrote to the store.
#[derive(Debug)]
pub struct Rows {
    /// The number of message IDs without a row.
    pub lost: usize,
    /// The number of message IDs with more than one row.
    pub doubled: usize,
    /// The number of IDs that have a row although they were never sent, or were rejected.
    pub made_up: usize,
    /// The number of distinct message IDs.
    pub distinct: usize,
    /// The message IDs that must be dead-lettered.
    pub rejected: HashSet<String>,
}

/// Returns whether the message has a stored outcome or a pending dead letter.
async fn has_outcome(store: &SledStore, id: &str) -> Result<bool> {
    let key = DedupKey::new(Scope::new("kill")?, MessageId::new(id)?);
    Ok(store.get(&key).await?.is_some_and(|record| match record.phase {
        Phase::Completed(_) | Phase::Failed(_) | Phase::Owed(_) => true,
        Phase::InProgress { stage, .. } => matches!(stage, Stage::DeadLetter(_)),
        Phase::Released { .. } => false,
    }))
}
