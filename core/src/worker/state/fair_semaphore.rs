//! Lets partitions take turns for the permits of a semaphore, under `order_by_key`.
//!
//! The keys of a partition wait in its own queue, whichever path they take, and only the first of them waits in the
//! semaphore's queue. A partition passes its turn to one that holds fewer permits. Otherwise a partition with quick
//! handlers would lose its permit after each message, and run no more messages than one with slow handlers.
//!
//! Stored messages have as many queues as there are busy partitions, and so get up to half of the turns.
//!
//! Invariant: The number of keys that wait in one partition does not affect how long another partition waits.
//! Tested by `partitions_take_turns_however_many_keys_they_have`.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::lane_id::LaneId;
use crate::clock::Clock;

/// For how long a partition passes its turn. The limit keeps a few hanging keys from stopping their partition.
const MAX_PASSING: Duration = Duration::from_millis(250);
/// A partition passes its turn if it holds at least this many more permits than another.
const MIN_LEAD: usize = 2;

pub(in crate::worker) struct FairSemaphore {
    permits: Arc<Semaphore>,
    clock: Arc<dyn Clock>,
    /// `None` if all waiters share the semaphore's queue.
    queues: Option<Mutex<Queues>>,
}

#[derive(Default)]
struct Queues {
    by_partition: BTreeMap<LaneId, Arc<Queue>>,
    /// At this length, the unused queues are removed.
    prune_at: usize,
    stored_requests: u64,
}

/// The waiters of one partition.
#[derive(Default)]
pub(in crate::worker) struct Queue {
    /// Locked by the waiter that is in the semaphore's queue.
    first: tokio::sync::Mutex<()>,
    held: AtomicUsize,
}

impl Queue {
    fn has_waiters(&self) -> bool {
        self.first.try_lock().is_err()
    }
}

/// Counts a permit as held by its partition. It is separate, because permits are merged for a shared claim.
pub(in crate::worker) struct PartitionShare(Option<Arc<Queue>>);

impl PartitionShare {
    fn new(queue: Arc<Queue>) -> Self {
        queue.held.fetch_add(1, Relaxed);
        Self(Some(queue))
    }
}

impl Drop for PartitionShare {
    fn drop(&mut self) {
        if let Some(queue) = &self.0 {
            queue.held.fetch_sub(1, Relaxed);
        }
    }
}

/// A permit of a [`FairSemaphore`].
pub(in crate::worker) struct FairPermit {
    pub(in crate::worker) share: PartitionShare,
    pub(in crate::worker) permit: OwnedSemaphorePermit,
}

impl FairSemaphore {
    pub(in crate::worker) fn new(permits: Arc<Semaphore>, clock: Arc<dyn Clock>, by_partition: bool) -> Self {
        Self { permits, clock, queues: by_partition.then(Mutex::default) }
    }

    pub(in crate::worker) fn available_permits(&self) -> usize {
        self.permits.available_permits()
    }

    fn queues(&self) -> Option<MutexGuard<'_, Queues>> {
        Some(self.queues.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the queue in which `lane` waits, unless all waiters share one.
    pub(in crate::worker) fn queue(&self, lane: &LaneId) -> Option<Arc<Queue>> {
        let mut queues = self.queues()?;
        let Queues { by_partition, prune_at, stored_requests } = &mut *queues;
        if by_partition.len() >= *prune_at {
            by_partition.retain(|_, queue| Arc::strong_count(queue) > 1);
            *prune_at = 2 * by_partition.len() + 16;
        }
        let id = if lane.is_from_broker() {
            lane.partition()
        } else {
            let busy = by_partition.iter().filter(|(id, queue)| id.is_from_broker() && queue.has_waiters());
            *stored_requests += 1;
            LaneId::Run(*stored_requests % busy.count().max(1) as u64)
        };
        Some(Arc::clone(by_partition.entry(id).or_default()))
    }

    /// Takes a permit if that overtakes nobody.
    pub(in crate::worker) fn try_acquire(&self, queue: Option<&Arc<Queue>>) -> Option<FairPermit> {
        if queue.is_some_and(|queue| queue.has_waiters()) {
            return None;
        }
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        let share = queue.cloned().map_or(PartitionShare(None), PartitionShare::new);
        Some(FairPermit { share, permit })
    }

    /// Waits in `queue` for a permit. Returns `None` if the semaphore is closed.
    pub(in crate::worker) async fn acquire(&self, queue: Option<Arc<Queue>>) -> Option<FairPermit> {
        let Some(queue) = queue else {
            let permit = Arc::clone(&self.permits).acquire_owned().await.ok()?;
            return Some(FairPermit { share: PartitionShare(None), permit });
        };
        let first = queue.first.lock().await;
        let mut passing_end = None;
        let permit = loop {
            // After passing, this succeeds if nobody else was in the semaphore's queue.
            if let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() {
                break permit;
            }
            let permit = Arc::clone(&self.permits).acquire_owned().await.ok()?;
            if !self.leads_a_waiter(&queue) {
                break permit;
            }
            let now = self.clock.monotonic();
            if now >= *passing_end.get_or_insert(now + MAX_PASSING) {
                break permit;
            }
        };
        drop(first);
        Some(FairPermit { share: PartitionShare::new(queue), permit })
    }

    fn leads_a_waiter(&self, queue: &Queue) -> bool {
        let Some(max_held) = queue.held.load(Relaxed).checked_sub(MIN_LEAD) else { return false };
        let is_behind = |other: &Arc<Queue>| other.held.load(Relaxed) <= max_held && other.has_waiters();
        self.available_permits() == 0
            && self.queues().is_some_and(|queues| queues.by_partition.values().any(is_behind))
    }
}
