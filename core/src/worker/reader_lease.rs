//! [`ReaderLease`], which lets one replica of an ordered consumer read a queue whose broker would share it out.
//!
//! The reader is the holder of the first shard of an empty queue in the store. A holder keeps its shards until it
//! releases them or its lease expires, so the other replicas can't displace it.
//!
//! Invariant: A reader that can't renew its lease stops being the reader before that lease ends.
//! Tested by `reader_that_is_cut_off_from_the_store_returns_its_messages_first`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::Worker;
use crate::clock::timeout;
use crate::error::{StoreError, StoreErrorKind};
use crate::flow::Flow;
use crate::flow::outcome::retries::inputs::AskedOrder;
use crate::store::lease_holder::LeaseHolder;
use crate::store::queue::QueueName;
use crate::store::system_tables::reader_queue;
use crate::store::timed::TimedStore;

/// The lease is that of the policy, within these limits. The whole queue waits for it after a crash.
const MIN_LEASE: Duration = Duration::from_secs(4);
const MAX_LEASE: Duration = Duration::from_secs(12);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Which replica may read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reader {
    /// This one.
    This,
    /// Each of them, because the mode or the privileges rule out a lease.
    Any,
    /// Another one.
    Other,
    /// The store has not said, for this reason.
    Unknown(String),
}

/// A replica's request to be the one reader of a queue.
pub struct ReaderLease {
    flow: Arc<Flow>,
    store: TimedStore,
    queue: QueueName,
    holder: LeaseHolder,
    lease: Duration,
    yields_to_pause: bool,
    /// `None` until the first call has ended.
    reader: watch::Sender<Option<Reader>>,
}

impl std::fmt::Debug for ReaderLease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReaderLease").field("reader", &self.reader()).finish_non_exhaustive()
    }
}

fn is_ordered(flow: &Flow) -> bool {
    flow.retries.order != AskedOrder::None
}

impl Reader {
    /// Returns which replica reads if there is no lease. An ordered worker then has to assume that it is the only one.
    #[must_use]
    pub fn without_lease(worker: &Worker) -> Self {
        let flow = worker.flow();
        if is_ordered(flow) && flow.mode.get().is_enforced() { Self::This } else { Self::Any }
    }
}

impl ReaderLease {
    /// Returns `None` if any number of replicas may read, or if the store can't arrange that only one does. `source`
    /// identifies the queue and its broker.
    #[must_use]
    pub fn new(worker: &Worker, source: &str) -> Option<Self> {
        let flow = Arc::clone(worker.flow());
        let lease = flow.policy.rules().lease.clamp(MIN_LEASE, MAX_LEASE);
        let store = TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), lease / 2);
        (is_ordered(&flow) && store.capabilities().shared && store.queue().is_some()).then(|| Self {
            queue: reader_queue(&flow.identifier.scope, source),
            holder: LeaseHolder::new(store.clone()),
            reader: watch::Sender::default(),
            flow,
            store,
            lease,
            yields_to_pause: true,
        })
    }

    /// Sets whether a paused replica leaves the queue to the others, which is the default.
    #[must_use]
    pub const fn yielding_to_pause(mut self, yields: bool) -> Self {
        self.yields_to_pause = yields;
        self
    }

    /// Returns which replica may read now, or `None` before the store's first response.
    #[must_use]
    pub fn reader(&self) -> Option<Reader> {
        self.reader.borrow().clone()
    }

    /// Returns whether this replica may read now.
    #[must_use]
    pub fn is_held(&self) -> bool {
        matches!(*self.reader.borrow(), Some(Reader::This | Reader::Any))
    }

    /// Waits until `condition` holds for the reader. It is checked after each call to the store. This is cancel safe.
    pub async fn wait_for(&self, mut condition: impl FnMut(&Reader) -> bool) {
        let _ = self.reader.subscribe().wait_for(|reader| reader.as_ref().is_some_and(&mut condition)).await;
    }

    /// Acquires and renews the lease, until the future is dropped.
    pub async fn maintain(&self) -> Infallible {
        let clock = &*self.flow.clock;
        // A renewed lease has three quarters of its time left. The last of them is for returning the messages.
        let valid_for = self.lease / 2;
        let mut valid_until = Duration::ZERO;
        let mut paused_since = None;
        loop {
            let sent_at = clock.monotonic();
            let is_reader = self.reader() == Some(Reader::This);
            let pause = &self.flow.pause;
            paused_since = pause.by_program().then(|| paused_since.unwrap_or(sent_at));
            // Returning the messages uses one of their deliveries, so a reader outlasts a short pause, and an operator's,
            // which applies to all replicas.
            let is_paused = match is_reader {
                true => paused_since.is_some_and(|since| sent_at.saturating_sub(since) >= self.lease),
                false => pause.is_paused(),
            };
            let limit = if is_reader { valid_until.saturating_sub(sent_at) } else { valid_for };
            let reader = match timeout(clock, limit, self.ask(is_paused && self.yields_to_pause)).await {
                Some(Ok(reader)) => {
                    valid_until = sent_at + valid_for;
                    reader
                }
                Some(Err(_)) if is_reader && clock.monotonic() + RENEWAL_INTERVAL < valid_until => {
                    Reader::This
                }
                Some(Err(error)) => Reader::Unknown(error.to_string()),
                None => Reader::Unknown("it did not respond in time".to_owned()),
            };
            self.set(reader);
            clock.sleep(RENEWAL_INTERVAL).await;
        }
    }

    /// Lets another replica take over immediately. Call it when the broker has this replica's messages back.
    pub async fn release(&self) {
        self.reader.send_replace(None);
        if !self.flow.mode.get().uses_store() {
            return;
        }
        let release = self.holder.release_with(|| async {
            self.store.queue_store()?.release(self.holder.token, &self.queue, None).await
        });
        if let Some(Err(error)) = timeout(&*self.flow.clock, RELEASE_TIMEOUT, release).await {
            tracing::debug!(%error, "the reader's lease is left to expire");
        }
    }

    async fn ask(&self, is_paused: bool) -> Result<Reader, StoreError> {
        // In the other modes, a consumer must not depend on its store.
        if !self.flow.mode.get().is_enforced() {
            return Ok(Reader::Any);
        }
        if is_paused {
            return Ok(Reader::Other);
        }
        match self.holder.hold(vec![(self.queue.clone(), self.lease)]).await {
            Ok(held) => {
                let has_first_shard =
                    held.iter().flat_map(|held| &held.leases).any(|lease| lease.shard.number == 0);
                Ok(if has_first_shard { Reader::This } else { Reader::Other })
            }
            // A worker that stores no message needs no privileges on the queue.
            Err(error) if error.kind() == StoreErrorKind::Misuse => Ok(Reader::Any),
            Err(error) => Err(error),
        }
    }

    fn set(&self, reader: Reader) {
        let scope = &self.flow.identifier.scope;
        let previous = self.reader.send_replace(Some(reader.clone()));
        match &reader {
            _ if previous.as_ref() == Some(&reader) => {}
            Reader::This => tracing::info!(%scope, "this replica is the queue's one reader"),
            Reader::Other => tracing::info!(%scope, "this replica stands by, to keep the queue's order"),
            Reader::Unknown(error) if previous == Some(Reader::This) => {
                tracing::warn!(%scope, error, "the store has not renewed the reader's lease");
            }
            Reader::Unknown(_) | Reader::Any => {}
        }
    }
}
