//! [`Gate`], which decides for each due job whether the consumers that its queue follows are done with what came
//! before it.

use std::collections::HashMap;
use std::convert::Infallible;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select_all;
use tokio::sync::Notify;

use super::Followed;
use super::followed::Arrival;
use super::holds::{self, KeyHold, KeyHolds};
use super::missed;
use super::passes::Pass;
use super::sampler::Sampler;
use crate::clock::timeout;
use crate::error::StoreError;
use crate::flow::outcome::retries::held_job;
use crate::health::HealthCell;
use crate::queue_format::DecodedEntry;
use crate::store::queue::{History, QueueName, Taken, Verdict};
use crate::store::system_tables::find;
use crate::store::timed::TimedStore;

/// A delayed job is checked again after this fraction of its wait, within the limits below.
const CHECKS_PER_WAIT: u32 = 8;
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How long the worker waits for a pass before it takes again, which finds retries and released jobs.
const MAX_PASS_WAIT: Duration = Duration::from_millis(500);
/// The next take may estimate a later due time, by its latency. With this margin, one delay is usually enough.
const LATENCY_MARGIN: Duration = Duration::from_millis(100);

pub(crate) struct Gate {
    pub(super) store: TimedStore,
    pub(super) queue: QueueName,
    pub(super) samplers: Vec<Sampler>,
    pub(super) key_holds: KeyHolds,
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
    /// It waits for a stored message or after a snooze, and must not delay the jobs of other keys meanwhile.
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

/// The earliest time at which a message can have been stored.
type StoredAt = Duration;

impl Gate {
    pub(super) fn new(store: TimedStore, queue: QueueName, consumers: Vec<(String, Followed)>) -> Self {
        let sampler = |(name, consumer)| Sampler::new(name, consumer, store.clock.clone());
        let samplers = consumers.into_iter().map(sampler).collect();
        Self { store, queue, samplers, key_holds: KeyHolds::default(), passed: Notify::new() }
    }

    /// Samples the sources and reports the waits, until it is dropped.
    pub(crate) async fn run(&self, health: &HealthCell) -> Infallible {
        let samplers = select_all(self.samplers.iter().map(|sampler| Box::pin(sampler.run(&self.passed))));
        tokio::select! {
            biased;
            (never, ..) = samplers => never,
            never = holds::report(self, health) => never,
            never = Box::pin(missed::report(self, health)) => never,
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
                    Ok(passes) => candidates.push(Candidate { index, job, key: self.key(job), passes }),
                    Err(wait) => decision = wait,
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

    /// Returns the pass of each consumer that covers `job`, or else how the job waits for them.
    fn passes_for(&self, job: &Taken, now: Duration) -> Result<Vec<Pass>, Decision> {
        let due_for = job.age.saturating_sub(held_job::age_when_due(&job.history, job.age));
        let due_at = now.saturating_sub(due_for);
        let lagging: Vec<_> =
            self.samplers.iter().filter(|sampler| sampler.pass_for(due_at).is_none()).collect();
        let Some(first) = lagging.first() else {
            return Ok(self.samplers.iter().filter_map(|sampler| sampler.pass_for(due_at)).collect());
        };
        if job.history == History::default() {
            lagging.iter().for_each(|sampler| sampler.request_pass(due_at, Duration::ZERO));
            return Err(Decision::HandBack);
        }
        // Takes return such a job among the retries, which it must not keep from their turn.
        let delay = check_interval(first.backlog().map_or(Duration::ZERO, |backlog| backlog.waited));
        // Its next checks may fall to other replicas.
        lagging
            .iter()
            .for_each(|sampler| sampler.request_pass(due_at + LATENCY_MARGIN, delay * CHECKS_PER_WAIT));
        Err(Decision::Delay(wait_for(job, first, delay)))
    }

    fn key(&self, job: &Taken) -> Option<Bytes> {
        DecodedEntry::read(&self.queue, &job.body)?.delivery.key().filter(|key| !key.is_empty()).cloned()
    }

    /// Returns for each candidate the oldest message that the consumer has in the store, of those that could delay it.
    async fn oldest_stored(
        &self,
        sampler: &Sampler,
        candidates: &[Candidate<'_>],
    ) -> Result<Vec<Option<StoredAt>>, StoreError> {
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
                found.min()
            }
            None => of_queue,
        };
        Ok(candidates.iter().map(oldest).collect())
    }

    async fn oldest_of_keys(
        &self,
        queue: &QueueName,
        mut orders: Vec<u64>,
    ) -> Result<HashMap<u64, StoredAt>, StoreError> {
        let queue_store = self.store.queue_store()?;
        let mut found = HashMap::new();
        orders.sort_unstable();
        orders.dedup();
        // A response with large messages ends early.
        while !orders.is_empty() {
            let sent_at = self.store.clock.monotonic();
            let entries = self.store.call(queue_store.first_entries(queue, orders.clone())).await?;
            for (order, first) in orders.drain(..entries.len().min(orders.len())).zip(entries) {
                let Some(first) = first else { continue };
                found.insert(order, sent_at.saturating_sub(first.listed.age));
            }
        }
        Ok(found)
    }

    async fn oldest_of_queue(&self, queue: &QueueName) -> Result<Option<StoredAt>, StoreError> {
        let sent_at = self.store.clock.monotonic();
        let age = find(&self.store.all_counts().await?, queue).and_then(|counts| counts.oldest);
        Ok(age.map(|age| sent_at.saturating_sub(age)))
    }

    /// Returns the verdict with which `candidate` waits for `oldest`, unless that message came after it.
    fn delay(
        &self,
        candidate: &Candidate<'_>,
        consumer: usize,
        sampler: &Sampler,
        oldest: StoredAt,
    ) -> Option<Verdict> {
        let pass = candidate.passes.get(consumer)?;
        let stored_by = match sampler.consumer.arrival {
            Arrival::Broker => pass.passed_at,
            Arrival::Store => pass.sampled_at,
        };
        if oldest > stored_by {
            return None;
        }
        let now = self.store.clock.monotonic();
        let since = pass.passed_at;
        let delay = check_interval(now.saturating_sub(since));
        self.key_holds
            .insert(candidate.job.place.number, KeyHold { consumer, since, next_check_at: now + delay });
        Some(wait_for(candidate.job, sampler, delay))
    }
}

fn check_interval(waited: Duration) -> Duration {
    (waited / CHECKS_PER_WAIT).clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL)
}

fn wait_for(job: &Taken, consumer: &Sampler, delay: Duration) -> Verdict {
    Verdict::Wait { delay, history: held_job::waiting_for(&job.history, job.age, &consumer.name) }
}
