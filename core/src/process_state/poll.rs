//! The poll of a store's queues, which all workers of a process share.
//!
//! It has no task of its own. The first worker whose interval ends reads the store, and the others receive its result.
//! If that worker stalls, or its runtime does, the next one reads instead.
//!
//! A result can be a second old. A deletion, the pause at the start and a key's order therefore need
//! [`TimedStore::all_counts`] or another fresh read.
//!
//! Invariant: The poll survives the stall of any worker.
//! Tested by `pause_takes_effect_while_the_consumer_that_polls_is_stalled`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use tokio::sync::watch;

use super::LocalState;
use crate::clock::{Clock, timeout};
use crate::error::StoreError;
use crate::mode::ModeSwitch;
use crate::policy::Backoff;
use crate::store::queue::{Counts, QueueName};
use crate::store::system_tables::{find, is_consumer_queue};
use crate::store::timed::TimedStore;

/// How often the store is polled for operator requests and stored messages.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a worker waits for a result before it reads. This grows while the reads of others don't end, so that a slow
/// store gets few calls.
const WAIT: Backoff = Backoff::doubling(POLL_INTERVAL, Duration::from_secs(8));
/// A worker whose read has failed lets another go first, because the fault may be in its own handle of the store.
const WAIT_AFTER_ERROR: Duration = Duration::from_millis(1100);
/// The wait after a permanent error, for example because the database role has no privileges on the queue.
const WAIT_AFTER_PERMANENT_ERROR: Duration = Duration::from_secs(10);

/// What one poll has found.
#[derive(Default)]
pub(crate) struct Snapshot {
    /// The statistics of all queues, including the internal ones.
    pub(crate) counts: Arc<[Counts]>,
    next_due: BTreeMap<QueueName, Duration>,
}

impl Snapshot {
    /// Returns how long after the poll the next entry of a consumer's `queue` is due. It is zero if that is unknown.
    pub(crate) fn next_due(&self, queue: &QueueName) -> Duration {
        match find(&self.counts, queue) {
            Some(counts) if counts.waiting > 0 => self.next_due.get(queue).copied().unwrap_or_default(),
            _ => Duration::MAX,
        }
    }
}

/// A read that has ended.
#[derive(Clone)]
struct Read {
    number: u64,
    /// `None` if it failed.
    snapshot: Option<Arc<Snapshot>>,
    /// The time of its end. Each worker can have its own clock.
    ended: (Arc<dyn Clock>, Duration),
}

#[derive(Default)]
pub(super) struct Poll {
    started_reads: AtomicU64,
    last: watch::Sender<Option<Read>>,
}

impl LocalState {
    /// Returns the statistics that the last poll has found, unless the next poll is overdue.
    pub(crate) fn polled_counts(&self) -> Option<Arc<[Counts]>> {
        let Read { snapshot, ended: (clock, at), .. } = self.0.poll.last.borrow().clone()?;
        (clock.monotonic() < at + 2 * POLL_INTERVAL).then_some(Arc::clone(&snapshot?.counts))
    }
}

impl TimedStore {
    /// Works like [`all_counts`](Self::all_counts), but returns the result of the workers' poll if there is one.
    pub(crate) async fn recent_counts(&self) -> Result<Arc<[Counts]>, StoreError> {
        match self.local_state().and_then(LocalState::polled_counts) {
            Some(counts) => Ok(counts),
            None => Ok(self.all_counts().await?.into()),
        }
    }
}

/// One worker's part in the poll.
pub(crate) struct Poller {
    store: TimedStore,
    local: LocalState,
    mode: ModeSwitch,
    /// The reads up to this number are of no use to this worker.
    seen: AtomicU64,
}

impl Poller {
    pub(crate) fn new(store: TimedStore, local: LocalState, mode: ModeSwitch) -> Self {
        let seen = local.0.poll.started_reads.load(SeqCst).into();
        Self { store, local, mode, seen }
    }

    /// Ignores the reads that have begun so far, because the worker has newer knowledge.
    pub(crate) fn skip_started_reads(&self) {
        self.seen.fetch_max(self.local.0.poll.started_reads.load(SeqCst), SeqCst);
    }

    /// Waits for the next successful poll. In the mode `Off`, the result is empty and the store is not called.
    pub(crate) async fn next(&self) -> Arc<Snapshot> {
        let poll = &self.local.0.poll;
        let mut wait = WAIT.initial;
        loop {
            let started = poll.started_reads.load(SeqCst);
            let received = timeout(&*self.store.clock, wait, self.receive()).await;
            if !self.mode.get().uses_store() {
                return Arc::default();
            }
            wait = match received {
                Some(Some(snapshot)) => return snapshot,
                Some(None) if wait == WAIT_AFTER_PERMANENT_ERROR => wait,
                Some(None) => WAIT.initial,
                None if poll
                    .started_reads
                    .compare_exchange(started, started + 1, SeqCst, SeqCst)
                    .is_err() =>
                {
                    WAIT.after(wait)
                }
                None => match self.read_for_all(started + 1).await {
                    // The next round receives this result, or a newer one.
                    Ok(()) => WAIT.initial,
                    Err(error) if error.is_retryable() => WAIT_AFTER_ERROR,
                    Err(error) => {
                        tracing::debug!(%error, "operator requests can't be read from the store");
                        WAIT_AFTER_PERMANENT_ERROR
                    }
                },
            };
        }
    }

    /// Waits until a read ends that this worker has not seen, and returns its result.
    async fn receive(&self) -> Option<Arc<Snapshot>> {
        let is_new =
            |last: &Option<Read>| last.as_ref().is_some_and(|read| read.number > self.seen.load(SeqCst));
        let mut reads = self.local.0.poll.last.subscribe();
        let read = reads.wait_for(is_new).await.ok()?.clone()?;
        self.seen.fetch_max(read.number, SeqCst);
        read.snapshot
    }

    async fn read_for_all(&self, number: u64) -> Result<(), StoreError> {
        let result = self.read().await.map(Arc::new);
        let clock = Arc::clone(&self.store.clock);
        if result.is_err() {
            self.seen.fetch_max(number, SeqCst);
        }
        let now = clock.monotonic();
        let read = Read { number, snapshot: result.as_ref().ok().cloned(), ended: (clock, now) };
        self.local.0.poll.last.send_if_modified(|last| {
            // A slow read must not undo a later one.
            let is_latest = last.as_ref().is_none_or(|last| last.number < number);
            if is_latest {
                *last = Some(read);
            }
            is_latest
        });
        result.map(drop)
    }

    async fn read(&self) -> Result<Snapshot, StoreError> {
        let began = self.store.clock.monotonic();
        let counts = self.store.all_counts().await?;
        // On a slow store, the next call would only time out.
        let is_slow = self.store.clock.monotonic() > began + POLL_INTERVAL / 2;
        let queues = counts.iter().filter(|counts| counts.waiting > 0).map(|counts| &counts.queue);
        let queues: Vec<_> = queues
            .filter(|queue| is_consumer_queue(queue) && self.local.has_worker(queue))
            .cloned()
            .collect();
        let mut delays = Vec::new();
        if let Some(queue_store) = self.store.queue().filter(|_| !queues.is_empty() && !is_slow) {
            // These times only save calls, so they must not hold back a pause for long.
            let call = timeout(&*self.store.clock, POLL_INTERVAL, queue_store.__private_next_due(&queues));
            delays = call.await.and_then(Result::ok).unwrap_or_default();
        }
        Ok(Snapshot { counts: counts.into(), next_due: queues.into_iter().zip(delays).collect() })
    }
}
