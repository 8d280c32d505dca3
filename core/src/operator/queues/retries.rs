//! Counts the messages that wait in the store, and groups the failed ones by error.
//!
//! Only the first entry of a blocked key can have failed, so these queries never read the messages held behind it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use super::blocked::BlockedScan;
use super::holders::Holder;
use super::subscriptions::{StoredSource, mark};
use super::waits::{Head, Reason, Sample};
use super::{EntryPage, RetryCounts, StoredEntry, invalid_cursor, user_queue};
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::id::Scope;
use crate::operator::grouping::Pattern;
use crate::operator::{Operator, Report, Result, join_calls, pause};
use crate::queue_format::empty_key_order;
use crate::store::queue::{Counts, QueueName};
use crate::store::system_tables::{find, is_internal, is_job_queue, is_queue_of, queue_scope};

/// A consumer reads its queue only while that has entries, and needs a moment to notice the first.
const WORKER_EXPECTED_AFTER: Duration = Duration::from_secs(5);
/// The most topics without a subscription that are named.
const MAX_NAMED: usize = 3;
/// How many entries are read to learn about those whose keys are not blocked.
const UNBLOCKED_SAMPLE: usize = 64;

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
    /// The groups, the largest first. Holding dead letters are in no group.
    pub groups: Vec<RetryGroup>,
    /// The age of the oldest first entry of any blocked key.
    #[serde(skip)]
    pub(crate) oldest_blocked: Duration,
    #[serde(skip)]
    pub(crate) sources: BTreeMap<Arc<str>, StoredSource>,
    /// How many of the held messages wait behind a dead letter.
    #[serde(skip)]
    pub(crate) held_by_dead_letters: u64,
    /// The dead letters that hold the most messages.
    #[serde(skip)]
    pub(crate) holders: Vec<Holder>,
    /// A topic whose empty key holds messages.
    #[serde(skip)]
    pub(crate) empty_key_source: Option<Arc<str>>,
    /// The marks of the postponed messages whose delay has ended.
    #[serde(skip)]
    pub(crate) due_postponed: Vec<u64>,
    #[serde(skip)]
    sample: Sample,
}

impl Retries {
    /// Returns the number of messages that more handlers could run now.
    pub(crate) fn runnable(&self) -> u64 {
        let others =
            [Reason::Retry, Reason::Postponed, Reason::Holding, Reason::EarlierMessage, Reason::Subscription];
        self.counts
            .total()
            .saturating_sub(others.into_iter().map(|reason| self.sample.waiting_for(reason).0).sum())
    }

    /// Returns how many messages wait for `reason` now, and an age in seconds that none of them exceeds. Each message
    /// has one reason.
    pub(crate) fn waiting_for(&self, reason: Reason) -> (u64, f64) {
        let Self { counts, sample, .. } = self;
        let seconds = |age: Option<Duration>| age.unwrap_or_default().as_secs_f64();
        let (count, oldest) = sample.waiting_for(reason);
        let with_ready = |age| seconds(age).max(counts.ready_oldest_seconds.unwrap_or_default());
        let (count, oldest) = match (reason, counts.waits_for) {
            (Reason::Handler, Reason::Handler) => (self.runnable(), with_ready(oldest)),
            (Reason::Subscription, _) | (_, Reason::Handler) => (count, seconds(oldest)),
            (_, obstacle) if obstacle == reason => {
                (counts.total().saturating_sub(counts.unsubscribed), with_ready(sample.oldest(&|_| true)))
            }
            _ => (0, 0.0),
        };
        (count, if count > 0 { oldest } else { 0.0 })
    }

    /// Adds the first entry of a blocked key. `error` is that of its group, if it has one.
    fn add_head(&mut self, entry: &StoredEntry, error: Option<&Option<String>>, unsubscribed: &[u64]) {
        let Some(block) = entry.block else { return };
        let is_placeholder = entry.is_placeholder();
        let was_tried = error.is_some() || is_placeholder;
        let followers = block.followers;
        let mut is_unsubscribed = false;
        if let Some(name) = &entry.source {
            let new = || StoredSource::new(name, &entry.listed, block.delay.is_zero(), unsubscribed);
            is_unsubscribed = self.sources.entry(Arc::clone(name)).or_insert_with(new).is_unsubscribed;
            if followers > 0 && block.order == empty_key_order(name) {
                self.empty_key_source = Some(Arc::clone(name));
            }
        }
        let reason = match error {
            _ if is_unsubscribed => Reason::Subscription,
            _ if is_placeholder => Reason::Holding,
            _ if block.delay.is_zero() => Reason::Handler,
            Some(Some(_)) => Reason::Retry,
            Some(None) => Reason::Postponed,
            None => Reason::Handler,
        };
        if reason == Reason::Handler && error == Some(&None) {
            self.due_postponed.push(mark(&entry.listed));
        }
        self.sample.heads.push(Head { reason, was_tried, is_placeholder, followers, age: entry.listed.age });
    }

    /// Derives the totals from the sample, and scales the groups to them.
    fn add_up(&mut self, stored: &Counts, now: Timestamp) {
        let Self { counts, groups, sample, sources, oldest_blocked, held_by_dead_letters, .. } = self;
        let total = |has_error| {
            let groups = groups.iter().filter(|group| group.error.is_some() == has_error);
            let oldest = groups.clone().map(|group| now.since(group.since)).max();
            (sample.scale(groups.map(|group| group.count).sum()), oldest.map(|age| age.as_secs_f64()))
        };
        (counts.retrying, counts.oldest_seconds) = total(true);
        (counts.postponed, counts.postponed_oldest_seconds) = total(false);
        counts.holding = sample.keys(&|head| head.is_placeholder);
        counts.holding_oldest_seconds =
            sample.oldest(&|head| head.is_placeholder).map(|age| age.as_secs_f64());
        *held_by_dead_letters = sample.followers(&|head| head.is_placeholder);
        counts.held = sample.followers(&|head| head.was_tried);
        counts.due = sample.keys(&|head| head.was_tried && head.reason == Reason::Handler);
        *oldest_blocked = sample.oldest(&|head| head.was_tried).unwrap_or_default();
        if sample.is_consumer {
            counts.ready = stored.waiting.saturating_sub(counts.total());
            let oldest = if groups.is_empty() && counts.holding == 0 { stored.oldest } else { None };
            let oldest = sample.oldest(&|head| !head.was_tried).max(oldest).filter(|_| counts.ready > 0);
            counts.ready_oldest_seconds = oldest.map(|age| age.as_secs_f64());
        }
        counts.unsubscribed = sample.waiting_for(Reason::Subscription).0;
        let unsubscribed = sources.values().filter(|source| source.is_unsubscribed).take(MAX_NAMED);
        counts.unsubscribed_sources = unsubscribed.map(|source| source.name.to_string()).collect();

        groups.sort_by_key(|group| Reverse(group.count));
        for group in &mut *groups {
            (group.count, group.held) =
                (sample.scale(group.count), sample.scale(group.held).min(counts.held));
        }
        if let [only] = &mut groups[..] {
            only.held = counts.held.saturating_sub(*held_by_dead_letters);
        }
        if let ([only], 1) = (&mut self.holders[..], counts.holding) {
            only.followers = *held_by_dead_letters;
        }
    }
}

/// Returns what the due messages of a queue wait for, as far as the store shows it.
fn waits_for(all: &[Counts], stored: &Counts, is_destination: bool) -> Reason {
    let scope = Scope::stored(queue_scope(stored.queue.as_str()));
    // A relay ignores a pause.
    if !is_destination && scope.is_some_and(|scope| pause::is_paused(all, &scope)) {
        Reason::Pause
    } else if !stored.is_held && stored.oldest >= Some(WORKER_EXPECTED_AFTER) {
        Reason::Worker
    } else {
        Reason::Handler
    }
}

/// Returns the retries of every queue that has retries or holding dead letters, from samples that are small enough to read every few seconds.
///
/// # Errors
/// When the store fails.
pub async fn sample_all_retries(operator: &Operator) -> Result<Vec<Retries>> {
    let all = operator.store.all_counts().await?;
    let mut found = Vec::new();
    for counts in &all {
        if counts.waiting == 0 || is_internal(&counts.queue) {
            continue;
        }
        let scan = BlockedScan::for_report(operator, &counts.queue);
        let retries = operator.summarize(&all, &counts.queue, scan, |_| true).await?;
        if !retries.groups.is_empty() || retries.counts.holding > 0 {
            found.push(retries);
        }
    }
    Ok(found)
}

impl StoredEntry {
    /// Returns whether a worker or a relay has tried this entry, and returned it to the queue with a history.
    pub(super) const fn awaits_retry(&self) -> bool {
        let history = &self.listed.history;
        history.failures > 0 || history.postponed > 0
    }

    /// Returns the ID and the error of the entry's group, if it waits for a retry.
    pub(super) fn group(&self, queue: &QueueName) -> Option<(String, Option<String>)> {
        let history = (self.awaits_retry() && !self.is_placeholder()).then_some(&self.listed.history)?;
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
    /// Returns the messages or jobs of a queue that wait for a [durable retry](crate::worker::DurableRetries), or the
    /// failed messages of an outbox destination, grouped by error. It reads at most about 10,000 messages or 64 MiB, and estimates the rest.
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
        let queue = user_queue(queue)?;
        let all = self.store.all_counts().await?;
        let scan = BlockedScan::for_query(self, &queue, None);
        let mut retries = self.summarize(&all, &queue, scan, |_| true).await?;
        self.inspect_holders(&mut retries).await;
        if retries.counts.total() > 0 && !retries.counts.is_destination {
            // Only the workers know their modes, pause switches and circuit breakers.
            let mut reports = self.live_reports().await?;
            reports.retain(|report| is_queue_of(queue.as_str(), &report.scope));
            let obstacles: Option<Vec<_>> = reports.iter().map(Report::obstacle).collect();
            if let Some(obstacle) = obstacles.and_then(|mut all| all.pop()) {
                retries.counts.waits_for = obstacle;
            }
        }
        Ok(retries)
    }

    /// Works like [`retries`](Self::retries) with a sample that is small enough for every worker to read regularly.
    /// It leaves out the outbox messages that wait for a retry, which have health issues and metrics of their own.
    pub(crate) async fn sample_retries(
        &self,
        all: &[Counts],
        queue: &QueueName,
    ) -> Result<Retries, StoreError> {
        let is_counted = |entry: &StoredEntry| entry.key.is_some();
        self.summarize(all, queue, BlockedScan::for_report(self, queue), is_counted).await
    }

    async fn summarize(
        &self,
        all: &[Counts],
        queue: &QueueName,
        mut scan: BlockedScan<'_>,
        is_counted: fn(&StoredEntry) -> bool,
    ) -> Result<Retries, StoreError> {
        let mut retries = Retries::default();
        let mut groups = BTreeMap::new();
        retries.counts.queue = queue.to_string();
        let has_waiting = find(all, queue).is_some_and(|stored| stored.waiting > 0);
        if !has_waiting {
            return Ok(retries);
        }
        let rows = self.unsubscribed_rows(all, queue).await?;
        let unsubscribed: Vec<_> = rows.into_iter().flat_map(|(_, marks)| marks).collect();
        while let Some(page) = scan.next().await? {
            for entry in page {
                let group = entry.group(queue).filter(|_| is_counted(&entry));
                retries.counts.is_destination |=
                    (group.is_some() || entry.is_placeholder()) && entry.is_for_destination();
                retries.add_head(&entry, group.as_ref().map(|(_, error)| error), &unsubscribed);
                let Some(block) = entry.block else { continue };
                if let Some(key) = entry.holder_key(queue) {
                    retries.add_holder(key, block.followers);
                }
                let Some((id, error)) = group else { continue };
                let since = self.now_minus(entry.listed.age);
                let due_at = self.now().after(block.delay);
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
        retries.counts.is_estimate = !scan.is_complete();
        retries.sample.blocked_keys = match scan.is_complete() {
            true => scan.keys_read(),
            false => self.call(self.queue()?.count_blocked_keys(queue)).await?.max(scan.keys_read()),
        };
        retries.sample.is_consumer = queue_scope(queue.as_str()) != queue.as_str();
        // Messages that have finished since `all` was read would otherwise count as ready.
        let may_be_empty = retries.sample.is_consumer && scan.keys_read() == 0;
        let current = if may_be_empty { Some(self.store.all_counts().await?) } else { None };
        let Some(stored) = find(current.as_deref().unwrap_or(all), queue) else { return Ok(retries) };
        retries.sample.waiting = stored.waiting;
        retries.groups = groups.into_values().collect();
        retries.add_up(stored, self.now());
        let reason = waits_for(all, stored, retries.counts.is_destination);
        let counts = &mut retries.counts;
        if !retries.sample.is_consumer && reason == Reason::Worker && self.has_jobs(queue).await? {
            counts.ready = stored.waiting.saturating_sub(counts.total());
        }
        if counts.ready > 0 && counts.ready_oldest_seconds.is_none() {
            // The queue's own age can be that of a failed message.
            let is_ready = !counts.is_estimate && stored.oldest > retries.sample.oldest(&|_| true);
            let oldest = if is_ready { stored.oldest } else { self.oldest_unblocked(queue).await? };
            counts.ready_oldest_seconds = oldest.map(|age| age.as_secs_f64());
        }
        if counts.total() > 0 {
            counts.waits_for = reason;
        }
        Ok(retries)
    }

    /// Tells a job queue from an outbox destination. A job that was sent through the outbox has no key.
    async fn has_jobs(&self, queue: &QueueName) -> Result<bool, StoreError> {
        Ok(is_job_queue(queue)
            || self.read_entries(queue, &mut None, 1).await?.iter().any(|entry| entry.key.is_some()))
    }

    /// Returns the highest age in a sample of the due entries whose keys are not blocked.
    async fn oldest_unblocked(&self, queue: &QueueName) -> Result<Option<Duration>, StoreError> {
        let page = self.read_entries(queue, &mut None, UNBLOCKED_SAMPLE).await?;
        let orders: Vec<_> = page.iter().map(StoredEntry::order).collect();
        let heads = self.first_entries(queue, &orders).await?;
        let unblocked =
            page.iter().zip(heads).filter(|(entry, head)| head.is_none() && entry.delay.is_zero());
        Ok(unblocked.map(|(entry, _)| entry.listed.age).max())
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
        let queue = user_queue(queue)?;
        let mut entries = Vec::new();
        let in_flight = HashSet::new();
        let mut scan = BlockedScan::for_query(self, &queue, after);
        let store_time = self.call(self.store.store_time()).await?;
        while let missing @ 1.. = limit.max(1).saturating_sub(entries.len())
            && let Some(page) = scan.next_up_to(missing).await?
        {
            let page = page.into_iter().filter(|stored| stored.is_in_group(&queue, Some(group)));
            let page = page.filter(|stored| self.matches_entry(&queue, &stored.listed.body));
            let calls =
                page.map(|stored| self.inspect_entry(&queue, stored, store_time, &in_flight)).collect();
            entries.extend(join_calls(calls).await?.into_iter().map(|inspected| inspected.entry));
        }
        Ok(EntryPage { entries, next: scan.cursor().map(|after| after.to_string()) })
    }
}
