//! Counts the messages that wait in the store for a retry, and groups them by error.
//!
//! Only the first entry of a blocked key can have failed, so these queries never read the messages held behind it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::blocked::BlockedScan;
use super::{EntryPage, StoredEntry, invalid_cursor, user_queue};
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::operator::grouping::Pattern;
use crate::operator::{Operator, Result, join_calls};
use crate::store::queue::{Counts, QueueName};
use crate::store::system_tables::{find, is_consumer_queue};

/// The messages of one queue that wait for a retry, or behind one. `Display` gives the numbers and the age.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RetryCounts {
    /// The queue's name.
    pub queue: String,
    /// The number of messages whose last attempt failed, including dead letters that hold their keys.
    pub retrying: u64,
    /// The number of messages that their handler has postponed without an error.
    pub postponed: u64,
    /// The number of messages that wait behind an earlier message of their ordering key. For jobs, it can be too low.
    pub held: u64,
    /// The age of the oldest retrying message.
    pub oldest_seconds: Option<f64>,
    /// Whether the queue has so many blocked keys that these values come from a sample.
    pub is_estimate: bool,
}

impl fmt::Display for RetryCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{} retrying", if self.is_estimate { "about " } else { "" }, self.retrying)?;
        match self.oldest_seconds {
            Some(seconds @ ..600.0) => write!(f, " (the oldest for {} s)", seconds.floor())?,
            Some(seconds) => write!(f, " (the oldest for {} min)", (seconds / 60.0).floor())?,
            None => {}
        }
        if self.postponed > 0 {
            write!(f, ", {} postponed", self.postponed)?;
        }
        write!(f, ", {} held", self.held)
    }
}

/// The retrying messages of a queue whose errors have the same cause, or its postponed messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct RetryGroup {
    /// The ID by which the group is listed, retried or dead-lettered.
    pub id: String,
    /// The error with its varying parts masked, or `None` for postponed messages.
    pub error: Option<String>,
    /// The number of messages.
    pub count: u64,
    /// The number of messages that are held behind them. It can be too low if a key has over 100.
    pub held: u64,
    /// When the oldest message was stored.
    pub since: Timestamp,
    /// When the next of them is due.
    pub due_at: Timestamp,
}

impl RetryGroup {
    /// Returns the error, or says that the messages were postponed.
    #[must_use]
    pub fn cause(&self) -> &str {
        self.error.as_deref().unwrap_or("postponed by the handler")
    }
}

/// The result of [`Operator::retries`].
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Retries {
    /// The totals. If they are an estimate, so are the groups, and a rare error can be missing.
    #[serde(flatten)]
    pub counts: RetryCounts,
    /// The groups, the largest first.
    pub groups: Vec<RetryGroup>,
    /// The age of the oldest first entry of any blocked key.
    #[serde(skip)]
    pub(crate) oldest_blocked: Duration,
}

impl StoredEntry {
    /// Returns whether a worker has tried this entry, and returned it to the queue with a history.
    pub(super) const fn awaits_retry(&self) -> bool {
        let history = &self.listed.history;
        self.key.is_some() && (history.failures > 0 || history.postponed > 0)
    }

    /// Returns the ID and the error of the entry's group, if it waits for a retry.
    pub(super) fn group(&self, queue: &QueueName) -> Option<(String, Option<String>)> {
        let history = self.awaits_retry().then_some(&self.listed.history)?;
        let error = history.last_error.as_deref().or((history.postponed == 0).then_some("unknown error"));
        let pattern = Pattern::without_names(error.unwrap_or_default(), &self.carried_names);
        let id = pattern.group_id(queue.as_str(), if error.is_some() { "retrying" } else { "postponed" });
        Some((id, error.map(|_| pattern.group)))
    }

    /// `None` stands for all retrying messages.
    pub(super) fn is_in_group(&self, queue: &QueueName, group: Option<&str>) -> bool {
        self.group(queue)
            .is_some_and(|(id, error)| group.map_or(error.is_some(), |group| id.eq_ignore_ascii_case(group)))
    }
}

impl Operator {
    /// Returns the messages or jobs of a queue that wait for a [durable retry](crate::worker::DurableRetries), grouped
    /// by error. It reads at most about 10,000 messages or 64 MiB, and estimates the rest.
    ///
    /// # Examples
    ///
    /// ```
    /// use einmal::operator::{Actor, Operator, OperatorError, RetryAction};
    ///
    /// # async fn hurry(operator: Operator, actor: Actor) -> Result<(), OperatorError> {
    /// for group in operator.retries("consumer:orders").await?.groups {
    ///     if group.cause().contains("connection refused") {
    ///         operator.change_retries("consumer:orders", Some(&group.id), RetryAction::RetryNow, &actor).await?;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// When the store fails, or the queue's name is invalid.
    pub async fn retries(&self, queue: &str) -> Result<Retries> {
        let (queue, all) = (user_queue(queue)?, self.store.all_counts().await?);
        let counts = find(&all, &queue).cloned().unwrap_or_else(|| Counts::empty(queue));
        Ok(self.summarize(&counts, BlockedScan::for_query(self, &counts.queue, None)).await?)
    }

    /// Works like [`retries`](Self::retries) with a sample that is small enough for every worker to read regularly.
    pub(crate) async fn sample_retries(&self, counts: &Counts) -> Result<Retries, StoreError> {
        self.summarize(counts, BlockedScan::for_report(self, &counts.queue)).await
    }

    async fn summarize(&self, stored: &Counts, mut scan: BlockedScan<'_>) -> Result<Retries, StoreError> {
        let (queue, mut groups, mut oldest_blocked) = (&stored.queue, BTreeMap::new(), Duration::ZERO);
        let mut counts = RetryCounts { queue: queue.to_string(), ..RetryCounts::default() };
        let Some(in_order) = self.in_order().filter(|_| stored.waiting > 0) else {
            return Ok(Retries { counts, ..Retries::default() });
        };
        while let Some(page) = scan.next().await? {
            for entry in page {
                let (Some((id, error)), Some(block)) = (entry.group(queue), entry.block) else { continue };
                oldest_blocked = oldest_blocked.max(entry.listed.age);
                let (since, due_at) = (self.now_minus(entry.listed.age), self.now().after(block.delay));
                // If only one host or tenant fails, the group names it.
                let named = entry.listed.history.last_error.as_deref().map(Pattern::with_names);
                let group = groups.entry(id.clone()).or_insert_with(|| RetryGroup {
                    id,
                    error: named.clone().or_else(|| error.clone()),
                    count: 0,
                    held: 0,
                    since,
                    due_at,
                });
                (group.since, group.due_at) = (group.since.min(since), group.due_at.min(due_at));
                if group.error != named {
                    group.error = error;
                }
                group.count += 1;
                group.held += block.followers;
            }
        }
        counts.is_estimate = !scan.is_complete();
        let sampled = scan.keys_read().max(1);
        let total = match counts.is_estimate {
            true => self.call(in_order.count_blocked_keys(queue)).await?.max(sampled),
            false => sampled,
        };
        let scale = |count: u64| count.saturating_mul(total) / sampled;
        let mut groups: Vec<_> = groups.into_values().collect();
        groups.sort_by_key(|group| Reverse(group.count));
        let count = |has_error| {
            scale(
                groups
                    .iter()
                    .filter(|group| group.error.is_some() == has_error)
                    .map(|group| group.count)
                    .sum(),
            )
        };
        (counts.retrying, counts.postponed) = (count(true), count(false));
        // A job queue also has entries that wait only for a worker or for their time.
        let others = stored.waiting.saturating_sub(counts.retrying + counts.postponed);
        counts.held = match is_consumer_queue(queue) && !groups.is_empty() {
            true => others,
            false => scale(groups.iter().map(|group| group.held).sum()).min(others),
        };
        for group in &mut groups {
            (group.count, group.held) = (scale(group.count), scale(group.held).min(counts.held));
        }
        if let [only] = &mut groups[..] {
            only.held = counts.held;
        }
        let oldest = groups.iter().filter(|group| group.error.is_some()).map(|group| group.since).min();
        counts.oldest_seconds = oldest.map(|since| self.now().since(since).as_secs_f64());
        Ok(Retries { counts, groups, oldest_blocked })
    }

    /// Works like [`entries`](Self::entries) for the messages of one [group](RetryGroup::id).
    ///
    /// # Errors
    /// When the store fails, or the queue's name or the cursor is invalid.
    pub async fn group_entries(
        &self,
        queue: &str,
        group: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Result<EntryPage> {
        let after = after.map(|after| after.parse().map_err(|_| invalid_cursor())).transpose()?;
        let (queue, mut entries, in_flight) = (user_queue(queue)?, Vec::new(), HashSet::new());
        let (mut scan, store_time) =
            (BlockedScan::for_query(self, &queue, after), self.call(self.store.store_time()).await?);
        while let missing @ 1.. = limit.max(1).saturating_sub(entries.len())
            && let Some(page) = scan.next_up_to(missing).await?
        {
            let page = page.into_iter().filter(|stored| stored.is_in_group(&queue, Some(group)));
            let calls =
                page.map(|stored| self.inspect_entry(&queue, stored, store_time, &in_flight)).collect();
            entries.extend(join_calls(calls).await?.into_iter().map(|inspected| inspected.entry));
        }
        Ok(EntryPage { entries, next: scan.cursor().map(|after| after.to_string()) })
    }
}
