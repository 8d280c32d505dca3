//! [`Followed`] and [`Following`], with which a service connects a job queue's worker to its consumers.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use super::accepted::AcceptedEvents;
use super::{EndSampler, Gate};
use crate::error::InvalidSetting;
use crate::flow::Flow;
use crate::jobs::JobWorker;
use crate::queue_format::key_order;
use crate::store::timed::{QUEUE_TIMEOUT, TimedStore};
use crate::worker::{Lanes, Worker};

const BROKER_TIMEOUT: Duration = Duration::from_secs(10);

/// A consumer that job queues can follow.
#[derive(Clone)]
pub struct Followed {
    pub(super) flow: Arc<Flow>,
    pub(super) sampler: Arc<dyn EndSampler>,
    pub(super) arrival: Arrival,
}

/// Where the messages of a consumer arrive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrival {
    /// They move into the store only if they must wait.
    Broker,
    Store,
}

impl fmt::Debug for Followed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Followed").field("scope", &self.flow.identifier.scope).finish_non_exhaustive()
    }
}

impl Followed {
    /// Describes the consumer of a broker.
    ///
    /// # Errors
    /// Completes "it can't be followed, because".
    pub fn new(worker: &Worker, sampler: impl EndSampler) -> Result<Self, &'static str> {
        let flow = Arc::clone(worker.flow());
        if worker.config.lanes != Lanes::Key {
            return Err("it is not ordered by key: call `order_by_key` or `order_by_field` on it");
        }
        if flow.retries.durable.is_some_and(|retries| retries.overtake) {
            return Err("its failed messages don't hold their keys: remove `overtake`");
        }
        Ok(Self { flow, sampler: Arc::new(sampler), arrival: Arrival::Broker })
    }

    /// Describes the worker of accepted webhooks that have ordering keys.
    ///
    /// # Errors
    /// Completes "it can't be followed, because".
    pub fn from_accepted(worker: &JobWorker) -> Result<Self, &'static str> {
        let flow = Arc::clone(worker.flow());
        if flow.retries.durable.is_none() {
            return Err("its failed events don't wait in the store: turn its `durable_retries` on");
        }
        let sampler = Arc::new(AcceptedEvents::new(timed_store(&flow), flow.queue.clone()));
        Ok(Self { flow, sampler, arrival: Arrival::Store })
    }

    /// Returns the order hashes under which the consumer stores the messages that have `key`.
    pub(super) fn orders(&self, sources: &[Arc<str>], key: &[u8]) -> Vec<u64> {
        match self.arrival {
            Arrival::Broker => sources.iter().map(|source| key_order(source, key)).collect(),
            Arrival::Store => vec![xxh3_64(key)],
        }
    }

    /// Returns the timeout for a call of the sampler. A scan of the store has one for each page.
    pub(super) const fn call_timeout(&self) -> Duration {
        match self.arrival {
            Arrival::Broker => BROKER_TIMEOUT,
            Arrival::Store => Duration::from_secs(3600),
        }
    }
}

pub(super) fn timed_store(flow: &Flow) -> TimedStore {
    TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), QUEUE_TIMEOUT)
}

/// Tells the worker of a job queue which consumers it follows, once those have been built too.
pub struct Following {
    flow: Arc<Flow>,
    gate: Arc<OnceLock<Gate>>,
}

impl fmt::Debug for Following {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Following").field("queue", &self.flow.queue).finish_non_exhaustive()
    }
}

impl Following {
    /// Creates the handle of `worker`.
    #[must_use]
    pub fn new(worker: &JobWorker) -> Self {
        Self { flow: Arc::clone(worker.flow()), gate: Arc::clone(&worker.gate) }
    }

    /// Sets the consumers, each with the name that operators see. Call this before the worker runs.
    ///
    /// # Errors
    /// If the queue's jobs can't wait in the store.
    pub fn follow(self, consumers: Vec<(String, Followed)>) -> Result<(), InvalidSetting> {
        let store = timed_store(&self.flow);
        if self.flow.retries.durable.is_none() {
            let problem = "needs the durable retries of its job queue: remove `durable_retries(None)`";
            return Err(InvalidSetting::new("follows", problem));
        }
        self.gate.get_or_init(|| Gate::new(store, self.flow.queue.clone(), consumers));
        Ok(())
    }
}
