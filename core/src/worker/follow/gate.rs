//! [`Gate`], which decides for each due job whether the consumers that its queue follows are done with what came
//! before it.

use std::collections::HashMap;
use std::convert::Infallible;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select_all;
use tokio::sync::Notify;

use super::Followed;
use super::followed::Arrival;
use super::holds::{self, KeyHold, KeyHolds};
use super::passes::Pass;
use super::sampler::Sampler;
use crate::clock::timeout;
use crate::error::StoreError;
use crate::flow::outcome::retries::{held_job, placeholder};
use crate::health::HealthCell;
use crate::queue_format::DecodedEntry;
use crate::store::no_queue_error;
use crate::store::queue::{History, QueueName, Taken, Verdict};
use crate::store::system_tables::find;
use crate::store::timed::TimedStore;

/// A job that waits for a stored message is checked again after this fraction of its wait, within the limits below.
const CHECKS_PER_WAIT: u32 = 8;
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How long the worker waits for a pass before it takes again, which finds retries and released jobs.
const MAX_PASS_WAIT: Duration = Duration::from_millis(500);
const MAX_SNOOZED: usize = 10_000;

pub(crate) struct Gate {
    pub(super) store: TimedStore,
    pub(super) queue: QueueName,
    pub(super) samplers: Vec<Sampler>,
    pub(super) key_holds: KeyHolds,
    /// When each snooze was first seen to have ended, by the entry's number and its count of snoozes. An entry's age
    /// does not show that.
    snoozed: Mutex<HashMap<(u64, u32), Duration>>,
    passed: Notify,
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.samplers.iter().map(|sampler| &sampler.name)).finish()
    }
}

/// What becomes of a job that was taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Start,
    /// It waits for a source. So do all later jobs, so it keeps its position in the queue.
    HandBack,
    /// It waits for a stored message, and must not delay the jobs of other keys meanwhile.
    Delay(Verdict),
}

/// A job whose consumers have all passed their sources.
struct Candidate<'a> {
    index: usize,
    job: &'a Taken,
    key: Option<Bytes>,
    /// One for each consumer.
    passes: Vec<Pass>,
}

/// The oldest stored message of a key, or of a whole queue.
#[derive(Clone, Copy)]
struct Oldest {
    /// The earliest time at which it can have been stored.
    stored_at: Duration,
    is_dead_letter: bool,
}

impl Gate {
    pub(super) fn new(store: TimedStore, queue: QueueName, consumers: Vec<(String, Followed)>) -> Self {
        let sampler = |(name, consumer)| Sampler::new(name, consumer, store.clock.clone());
        let samplers = consumers.into_iter().map(sampler).collect();
        Self {
            store,
            queue,
            samplers,
            key_holds: KeyHolds::default(),
            snoozed: Mutex::default(),
            passed: Notify::new(),
        }
    }

    /// Samples the sources and reports the waits, until it is dropped.
    pub(crate) async fn run(&self, health: &HealthCell) -> Infallible {
        let samplers = select_all(self.samplers.iter().map(|sampler| Box::pin(sampler.run(&self.passed))));
        tokio::select! {
            biased;
            (never, ..) = samplers => never,
            never = holds::report(self, health) => never,
        }
    }

    /// Waits until another take is worthwhile, after one in which no job could start.
    pub(crate) async fn wait_for_pass(&self) {
        timeout(&*self.store.clock, MAX_PASS_WAIT, self.passed.notified()).await;
    }

    /// Returns one decision for each of `jobs`, which a take has just returned.
    pub(crate) async fn decide(&self, jobs: &[&Taken]) -> Result<Vec<Decision>, StoreError> {
        let now = self.store.clock.monotonic();
        let mut decisions = Vec::new();
        let mut candidates = Vec::new();
        for (index, job) in jobs.iter().copied().enumerate() {
            let mut decision = Decision::Start;
            if held_job::must_pass(&job.history) {
                match self.passes_for(job, now) {
                    Some(passes) => candidates.push(Candidate { index, job, key: self.key(job), passes }),
                    None => decision = Decision::HandBack,
                }
            }
            decisions.push(decision);
        }
        for (consumer, sampler) in self.samplers.iter().enumerate() {
            let oldest = self.oldest_stored(sampler, &candidates).await?;
            let mut clear = Vec::new();
            for (candidate, oldest) in candidates.into_iter().zip(oldest) {
                let delay = oldest.and_then(|oldest| self.delay(&candidate, consumer, sampler, oldest));
                match delay.zip(decisions.get_mut(candidate.index)) {
                    Some((verdict, decision)) => *decision = Decision::Delay(verdict),
                    None => clear.push(candidate),
                }
            }
            candidates = clear;
        }
        for (job, _) in jobs.iter().zip(&decisions).filter(|(_, decision)| **decision == Decision::Start) {
            self.key_holds.remove(job.place.number);
        }
        Ok(decisions)
    }

    /// Every consumer is asked, so that they are all sampled concurrently.
    fn passes_for(&self, job: &Taken, now: Duration) -> Option<Vec<Pass>> {
        let due_at = self.due_at(job, now);
        let passes: Vec<_> = self.samplers.iter().map(|sampler| sampler.pass_for(due_at)).collect();
        passes.into_iter().collect()
    }

    /// Returns a time by which `job` was due.
    fn due_at(&self, job: &Taken, now: Duration) -> Duration {
        let History { postponed, .. } = held_job::without_mark(&job.history);
        if postponed == 0 {
            return now.saturating_sub(job.age);
        }
        let mut snoozed = self.snoozed();
        if snoozed.len() >= MAX_SNOOZED {
            snoozed.clear();
        }
        *snoozed.entry((job.place.number, postponed)).or_insert(now)
    }

    fn snoozed(&self) -> MutexGuard<'_, HashMap<(u64, u32), Duration>> {
        self.snoozed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn key(&self, job: &Taken) -> Option<Bytes> {
        DecodedEntry::read(&self.queue, &job.body)?.delivery.key().filter(|key| !key.is_empty()).cloned()
    }

    /// Returns for each candidate the oldest message that the consumer has in the store, of those that could delay it.
    async fn oldest_stored(
        &self,
        sampler: &Sampler,
        candidates: &[Candidate<'_>],
    ) -> Result<Vec<Option<Oldest>>, StoreError> {
        let queue = &sampler.consumer.flow.queue;
        let sources = sampler.sources();
        let orders = |key: &Bytes| sampler.consumer.orders(&sources, key);
        let keys = candidates.iter().filter_map(|candidate| candidate.key.as_ref());
        let by_order = self.oldest_of_keys(queue, keys.flat_map(orders).collect()).await?;
        let has_keyless = candidates.iter().any(|candidate| candidate.key.is_none());
        let of_queue = if has_keyless { self.oldest_of_queue(queue).await? } else { None };
        let oldest = |candidate: &Candidate<'_>| match &candidate.key {
            Some(key) => {
                let found = orders(key).into_iter().filter_map(|order| by_order.get(&order).copied());
                found.min_by_key(|oldest| oldest.stored_at)
            }
            None => of_queue,
        };
        Ok(candidates.iter().map(oldest).collect())
    }

    async fn oldest_of_keys(
        &self,
        queue: &QueueName,
        mut orders: Vec<u64>,
    ) -> Result<HashMap<u64, Oldest>, StoreError> {
        let in_order = self.store.in_order().ok_or_else(no_queue_error)?;
        let mut found = HashMap::new();
        orders.sort_unstable();
        orders.dedup();
        // A response with large messages ends early.
        while !orders.is_empty() {
            let sent_at = self.store.clock.monotonic();
            let entries = self.store.call(in_order.first_entries(queue, orders.clone())).await?;
            for (order, first) in orders.drain(..entries.len().min(orders.len())).zip(entries) {
                let Some(first) = first else { continue };
                let stored_at = sent_at.saturating_sub(first.listed.age);
                let is_dead_letter = placeholder::is_marked(&first.listed.history);
                found.insert(order, Oldest { stored_at, is_dead_letter });
            }
        }
        Ok(found)
    }

    async fn oldest_of_queue(&self, queue: &QueueName) -> Result<Option<Oldest>, StoreError> {
        let sent_at = self.store.clock.monotonic();
        let age = find(&self.store.all_counts().await?, queue).and_then(|counts| counts.oldest);
        Ok(age.map(|age| Oldest { stored_at: sent_at.saturating_sub(age), is_dead_letter: false }))
    }

    /// Returns the verdict with which `candidate` waits for `oldest`, unless that message came after it.
    fn delay(
        &self,
        candidate: &Candidate<'_>,
        consumer: usize,
        sampler: &Sampler,
        oldest: Oldest,
    ) -> Option<Verdict> {
        let pass = candidate.passes.get(consumer)?;
        let stored_by = match sampler.consumer.arrival {
            Arrival::Broker => pass.passed_at,
            Arrival::Store => pass.sampled_at,
        };
        if oldest.stored_at > stored_by {
            return None;
        }
        let now = self.store.clock.monotonic();
        let since = pass.passed_at;
        let delay =
            (now.saturating_sub(since) / CHECKS_PER_WAIT).clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL);
        let hold =
            KeyHold { consumer, since, next_check_at: now + delay, is_dead_letter: oldest.is_dead_letter };
        self.key_holds.insert(candidate.job.place.number, hold);
        Some(Verdict::Wait { delay, history: held_job::waiting_for(&candidate.job.history, &sampler.name) })
    }
}
