//! The clock, the store and the broker of an incident.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::claim::{ClaimAnswer, ClaimRequest, Refusal, SettleAnswer, SettleRequest, Transition};
use einmal::store::LocalState;
use einmal::store::queue::{Counts, QueueStore};
use einmal::worker::{Ack, Assignment, Incoming, Source};
use einmal::{
    Capabilities, Clock, DedupStore, Delivery, MemoryConfig, MemoryStore, Purged, StoreError, Timestamp,
};
use einmal_test_support::hooks::{Hooked, Hooks};
use futures_util::future::BoxFuture;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::database::connection_lost;

/// Returns a repeatable random number below `limit`.
pub(super) fn pick(seed: impl Hash, limit: u32) -> u32 {
    let mut hasher = DefaultHasher::new();
    seed.hash(&mut hasher);
    u32::try_from(hasher.finish() % u64::from(limit)).unwrap()
}

/// Tokio's paused clock, with repeatable jitter.
#[derive(Debug)]
struct PausedClock(Instant, AtomicU64);

impl Clock for PausedClock {
    fn wall(&self) -> Timestamp {
        einmal_testkit::START.after(self.monotonic())
    }

    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep(duration))
    }

    fn jitter(&self) -> f64 {
        f64::from(pick(self.1.fetch_add(1, Ordering::Relaxed), 1000)) / 1000.0
    }
}

/// Stands in for sled, whose threads a paused clock would not wait for.
pub(super) type Disk = Hooked<DiskState>;

#[derive(Clone, Debug)]
pub(super) struct DiskState {
    store: MemoryStore,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) claim_calls: Arc<AtomicU64>,
    pub(super) fails_claims: Arc<AtomicBool>,
    pub(super) failed_claims: Arc<AtomicU64>,
    /// Refuses the next write of outcomes, and leaves their claims in place.
    pub(super) refuses_next_outcomes: Arc<AtomicBool>,
    pub(super) is_shared: Arc<AtomicBool>,
    /// Fails the purge, by which a process notices that the store accepts no writes.
    pub(super) is_standby: Arc<AtomicBool>,
}

impl Default for DiskState {
    fn default() -> Self {
        let clock: Arc<dyn Clock> = Arc::new(PausedClock(Instant::now(), AtomicU64::new(0)));
        Self {
            store: MemoryStore::new(MemoryConfig::default(), clock.clone()),
            clock,
            claim_calls: Arc::default(),
            fails_claims: Arc::default(),
            failed_claims: Arc::default(),
            refuses_next_outcomes: Arc::default(),
            is_shared: Arc::default(),
            is_standby: Arc::default(),
        }
    }
}

impl DiskState {
    pub(super) async fn dead_letters(&self) -> usize {
        let queues = self.queue().unwrap().look().await.unwrap();
        queues.iter().map(Counts::dead_letters).sum::<u64>().try_into().unwrap()
    }
}

#[async_trait]
impl Hooks for DiskState {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.store
    }

    fn capabilities(&self) -> Capabilities {
        self.store.capabilities().durable(true).shared(self.is_shared.load(Ordering::Relaxed))
    }

    fn local_state(&self) -> Option<&LocalState> {
        self.store.local_state()
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        self.store.queue()
    }

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer, StoreError>> {
        self.claim_calls.fetch_add(1, Ordering::Relaxed);
        if self.fails_claims.load(Ordering::Relaxed) {
            self.failed_claims.fetch_add(requests.len() as u64, Ordering::Relaxed);
            return vec![Err(connection_lost()); requests.len()];
        }
        self.store.claim_many(requests).await
    }

    async fn purge_expired(&self, limit: usize) -> Result<Purged, StoreError> {
        if self.is_standby.load(Ordering::Relaxed) {
            return Err(connection_lost());
        }
        self.store.purge_expired(limit).await
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>> {
        sleep(Duration::from_millis(2)).await;
        let has_outcomes = requests.iter().any(|request| matches!(request.verb, Transition::Complete { .. }));
        if has_outcomes && self.refuses_next_outcomes.swap(false, Ordering::Relaxed) {
            return vec![Ok(SettleAnswer::Refused(Refusal::Behind)); requests.len()];
        }
        self.store.settle_many(requests).await
    }
}

/// A broker with one consumer at a time.
#[derive(Default)]
pub(super) struct Topic {
    state: Mutex<TopicState>,
    changed: Notify,
}

#[derive(Default)]
struct TopicState {
    log: Vec<Delivery>,
    ready: VecDeque<usize>,
    unsettled: BTreeSet<usize>,
}

impl Topic {
    pub(super) fn publish(&self, delivery: Delivery) {
        let state = &mut *self.state.lock().unwrap();
        state.ready.push_back(state.log.len());
        state.log.push(delivery);
        self.changed.notify_one();
    }

    /// Redelivers what the previous consumer has left. At most `prefetch` deliveries are unsettled.
    pub(super) fn subscribe(self: &Arc<Self>, prefetch: usize) -> Subscription {
        let state = &mut *self.state.lock().unwrap();
        std::mem::take(&mut state.unsettled)
            .into_iter()
            .rev()
            .for_each(|index| state.ready.push_front(index));
        Subscription { topic: Arc::clone(self), prefetch, assignment: Assignment::default() }
    }
}

pub(super) struct Subscription {
    topic: Arc<Topic>,
    prefetch: usize,
    assignment: Assignment,
}

#[async_trait]
impl Source for Subscription {
    type Ack = Receipt;

    async fn next(&mut self) -> Option<Incoming<Receipt>> {
        loop {
            {
                let mut state = self.topic.state.lock().unwrap();
                if state.unsettled.len() < self.prefetch
                    && let Some(index) = state.ready.pop_front()
                {
                    state.unsettled.insert(index);
                    let (delivery, ack) = (state.log[index].clone(), Receipt(Arc::clone(&self.topic), index));
                    return Some(Incoming { delivery, assignment: self.assignment.clone(), ack });
                }
            }
            self.topic.changed.notified().await;
        }
    }
}

pub(super) struct Receipt(Arc<Topic>, usize);

impl Ack for Receipt {
    fn settle(self) {
        self.0.state.lock().unwrap().unsettled.remove(&self.1);
        self.0.changed.notify_one();
    }
}
