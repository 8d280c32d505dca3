//! The consumers that hold due jobs back, as job workers report them, and releasing such a job.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{EntryState, QueueEntry, StoredEntry};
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
/// How long a worker may take from reading a job to delaying it.
const CHECK_TIME: Duration = Duration::from_millis(300);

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
    /// Why the source can't be checked.
    pub(crate) error: Option<String>,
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
        let Self { queue, consumer, cause, since, error } = self;
        let cause = match cause {
            HoldCause::Backlog => {
                "it has not finished the messages that came before them, or can't read them now"
            }
            HoldCause::Unreadable => "its source can't be checked",
            HoldCause::StoredMessage => {
                "it has an earlier retry or dead letter in the store, which `einmal queue retries` lists"
            }
        };
        let since = format_utc(*since);
        write!(
            f,
            "due jobs of {queue} have waited for the consumer {consumer:?} since {since}, because {cause}"
        )?;
        error.iter().try_for_each(|error| write!(f, ": {error}"))
    }
}

/// Returns a warning for the confirmation, if running `entry` now would end its wait for a consumer.
#[must_use]
pub fn warning_to_run_now(entry: &QueueEntry) -> Option<&'static str> {
    let is_marked = entry.last_error.as_deref().is_some_and(held_job::is_waiting_mark);
    let is_due_job = entry.state == EntryState::Waiting && entry.key.is_some();
    (entry.can_run_now && (is_marked || is_due_job)).then_some(
        "It runs without waiting for the consumers that its queue follows, so it can overtake a message that would \
         have called it off.",
    )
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
        let is_held = self.held_jobs().await?.iter().any(|hold| hold.queue == *queue);
        Ok(is_held && (stored.block.is_some() || self.first_entry(queue, stored.order()).await?.is_none()))
    }

    /// Returns whether a due job has an earlier one of its key. No take may have reached either, and blocked that key.
    async fn has_predecessor(&self, queue: &QueueName, stored: &StoredEntry) -> Result<bool, StoreError> {
        let order = stored.order();
        if stored.block.is_some() || order == xxh3_64(stored.listed.id.as_bytes()) {
            return Ok(false);
        }
        let is_earlier = |other: &StoredEntry| {
            other.delay.is_zero() && other.listed.number < stored.listed.number && other.order() == order
        };
        let mut cursor = None;
        loop {
            if self.read_entries(queue, &mut cursor, usize::MAX).await?.iter().any(is_earlier) {
                return Ok(true);
            }
            if cursor.is_none() {
                return Ok(false);
            }
        }
    }

    /// Lets a worker take a job without waiting for consumers. Returns `false` if it is not the first of its key.
    pub(super) async fn release_job(
        &self,
        queue: &QueueName,
        stored: &StoredEntry,
    ) -> Result<bool, StoreError> {
        if self.has_predecessor(queue, stored).await? {
            return Ok(false);
        }
        self.mark_as_released(queue, stored).await?;
        // A worker that was checking the job at that moment replaces the mark with its own.
        self.store.clock.sleep(CHECK_TIME).await;
        let first = self.first_entry(queue, stored.order()).await?;
        let is_held_again = |first: &StoredEntry| {
            let history = &first.listed.history;
            first.listed.number == stored.listed.number
                && held_job::is_waiting(history)
                && held_job::without_mark(history) == held_job::without_mark(&stored.listed.history)
        };
        if first.as_ref().is_some_and(is_held_again) {
            self.mark_as_released(queue, stored).await?;
        }
        Ok(true)
    }

    async fn mark_as_released(&self, queue: &QueueName, stored: &StoredEntry) -> Result<(), StoreError> {
        let history = held_job::released(&stored.listed.history);
        self.finish_entry(queue, stored, Verdict::Wait { delay: Duration::ZERO, history }).await?;
        // A take might otherwise return only other jobs, which are still held.
        self.call(self.queue()?.prioritize(queue, vec![stored.order()])).await
    }
}
