//! The consumers that hold due jobs back, as job workers report them, and releasing such a job.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::StoredEntry;
use crate::clock::{Timestamp, format_utc};
use crate::error::StoreError;
use crate::flow::outcome::retries::held_job;
use crate::operator::{Operator, Result};
use crate::store::queue::{QueueName, Verdict};
use crate::store::system_tables::{Table, is_job_queue};

/// A shorter wait is not reported.
pub(crate) const HELD_FOR: Duration = Duration::from_secs(10);
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(20);
/// The worker of an older report is gone.
const MAX_REPORT_AGE: Duration = Duration::from_secs(45);

const REPORTS: Table<Report> = Table::new("held-jobs");

#[derive(Serialize, Deserialize)]
struct Report {
    /// A random number by which a worker finds its earlier reports.
    reporter: u64,
    holds: Vec<HeldJobs>,
}

/// A consumer for which the due jobs of a queue wait.
#[derive(Serialize, Deserialize)]
pub(crate) struct HeldJobs {
    pub(crate) queue: QueueName,
    pub(crate) consumer: String,
    pub(crate) cause: HoldCause,
    pub(crate) since: Timestamp,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HoldCause {
    Backlog,
    Unreadable,
    StoredMessage,
}

impl fmt::Display for HeldJobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { queue, consumer, cause, since } = self;
        let cause = match cause {
            HoldCause::Backlog => "it has not finished the messages that came before them",
            HoldCause::Unreadable => "its source can't be checked",
            HoldCause::StoredMessage => {
                "it has an earlier retry or dead letter in the store, which `einmal queue retries` lists"
            }
        };
        let since = format_utc(*since);
        write!(
            f,
            "due jobs of {queue} have waited for the consumer {consumer:?} since {since}, because {cause}"
        )
    }
}

/// Returns a line for each consumer that holds due jobs back, in `queue` or in any queue.
///
/// # Errors
/// When the store fails.
pub async fn describe_held_jobs(operator: &Operator, queue: Option<&str>) -> Result<Vec<String>> {
    let mut holds = operator.held_jobs().await?;
    holds.retain(|hold| queue.is_none_or(|queue| hold.queue.as_str() == queue));
    holds.sort_by_key(|hold| hold.since);
    // Each replica reports the same cause.
    let mut lines = BTreeMap::new();
    for hold in &holds {
        lines.entry((&hold.queue, &hold.consumer, hold.cause)).or_insert_with(|| hold.to_string());
    }
    Ok(lines.into_values().collect())
}

impl Operator {
    async fn held_jobs(&self) -> Result<Vec<HeldJobs>, StoreError> {
        let rows = REPORTS.read(&self.store).await?;
        let current = rows.into_iter().filter(|row| row.age < MAX_REPORT_AGE).filter_map(|row| row.value);
        Ok(current.flat_map(|report| report.holds).collect())
    }

    /// Replaces the earlier report of `reporter`.
    pub(crate) async fn publish_held_jobs(
        &self,
        reporter: u64,
        holds: Vec<HeldJobs>,
    ) -> Result<(), StoreError> {
        let mut outdated = REPORTS.read(&self.store).await?;
        outdated.retain(|row| {
            row.age >= MAX_REPORT_AGE || row.value.as_ref().is_some_and(|report| report.reporter == reporter)
        });
        if !holds.is_empty() {
            REPORTS.append(&self.store, &Report { reporter, holds }).await?;
        }
        let numbers: Vec<_> = outdated.iter().map(|row| row.number).collect();
        REPORTS.remove(&self.store, &numbers).await
    }

    /// Returns whether `stored` is a due job that waits for a consumer.
    pub(super) async fn waits_for_consumer(
        &self,
        queue: &QueueName,
        stored: &StoredEntry,
    ) -> Result<bool, StoreError> {
        let history = &stored.listed.history;
        if held_job::is_waiting(history) {
            return Ok(true);
        }
        let is_due = stored.delay.is_zero() && stored.block.is_none_or(|block| block.delay.is_zero());
        if !is_job_queue(queue) || !is_due || !held_job::must_pass(history) {
            return Ok(false);
        }
        Ok(self.held_jobs().await?.iter().any(|hold| hold.queue == *queue))
    }

    /// Lets a worker take the first job of a key without waiting for consumers.
    pub(super) async fn release_job(
        &self,
        queue: &QueueName,
        stored: &StoredEntry,
    ) -> Result<(), StoreError> {
        let history = held_job::released(&stored.listed.history);
        self.finish_entry(queue, stored, Verdict::Wait { delay: Duration::ZERO, history }).await?;
        // A take would otherwise return only the other jobs, which are still held.
        let Some(in_order) = self.in_order() else { return Ok(()) };
        self.call(in_order.prioritize(queue, vec![stored.order()])).await
    }
}
