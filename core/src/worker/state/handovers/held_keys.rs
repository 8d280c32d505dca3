//! The worker's cache of the ordering keys that have a message waiting in the store.
//!
//! It must contain every such key of the worker's partitions. It may contain others, because the store refuses a
//! follower whose key is not blocked.
//!
//! The worker adds the keys that it blocks itself. The keys that a partition's previous owner has left come from a
//! *load*, which reads all blocked keys from the store. Loads run one at a time, and are numbered. Each key carries the
//! number of the latest load that had started when the key was last known to be blocked, so a load ends by removing the
//! keys with a lower number than its own.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::{means_nothing_stored, queue_store};
use crate::error::StoreError;
use crate::flow::Flow;
use crate::message::delivery::Position;
use crate::worker::source::Assignment;

const PAGE_LEN: usize = 10_000;
const MIN_RELOAD_INTERVAL: Duration = Duration::from_secs(10);
const MAX_ASSIGNMENTS: usize = 10_000;
/// A partition with this many active assignments has a source that creates one for each delivery, and ends none.
const MAX_OVERLAPPING: usize = 4;

/// Only `last_load` is held across an await, and while another lock is taken.
#[derive(Default)]
pub(in crate::worker) struct HeldKeys {
    /// The order hash of each key, with the number of a load.
    orders: Mutex<HashMap<u64, LoadNumber>>,
    /// The size of `orders`, which healthy traffic reads without the lock.
    len: AtomicUsize,
    /// The assignments that need no further load, each with a position in its partition.
    assignments: Mutex<Vec<(Assignment, Position)>>,
    /// The number of the latest load that has started. `hold` reads it without waiting for that load.
    started_loads: AtomicU64,
    /// Locked for the duration of a load, so that concurrent callers share its result.
    last_load: tokio::sync::Mutex<FinishedLoad>,
}

/// The first load has the number 1.
type LoadNumber = u64;

#[derive(Default)]
struct FinishedLoad {
    number: LoadNumber,
    error: Option<StoreError>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn is_active(assignment: &Assignment) -> bool {
    !assignment.closing.is_cancelled() && !assignment.lost.is_cancelled()
}

impl HeldKeys {
    pub(in crate::worker) fn is_empty(&self) -> bool {
        self.len.load(Ordering::Acquire) == 0
    }

    pub(in crate::worker) fn contains(&self, order: u64) -> bool {
        lock(&self.orders).contains_key(&order)
    }

    pub(in crate::worker) fn hold(&self, order: u64) {
        self.change(|orders| _ = orders.insert(order, self.started_loads.load(Ordering::SeqCst)));
    }

    pub(in crate::worker) fn release(&self, order: u64) {
        self.change(|orders| _ = orders.remove(&order));
    }

    fn change(&self, change: impl FnOnce(&mut HashMap<u64, LoadNumber>)) {
        let mut orders = lock(&self.orders);
        change(&mut orders);
        self.len.store(orders.len(), Ordering::Release);
    }

    /// Returns whether the keys were loaded since this worker got the partition of `position`.
    pub(in crate::worker) fn are_loaded(&self, assignment: &Assignment, position: &Position) -> bool {
        let known = lock(&self.assignments);
        if known.iter().any(|(earlier, _)| earlier.closing == assignment.closing) {
            return true;
        }
        let overlapping = known.iter().filter(|(earlier, at)| {
            at.partition() == position.partition() && at.source() == position.source() && is_active(earlier)
        });
        overlapping.count() >= MAX_OVERLAPPING
    }

    /// Loads the keys that the previous owner of a partition has left.
    pub(in crate::worker) async fn load(
        &self,
        flow: &Flow,
        assignment: &Assignment,
        position: &Position,
    ) -> Result<(), StoreError> {
        let is_loaded = || self.are_loaded(assignment, position);
        let on_loaded = || {
            let mut known = lock(&self.assignments);
            known.retain(|(earlier, _)| is_active(earlier));
            known.truncate(MAX_ASSIGNMENTS);
            known.push((assignment.clone(), position.clone()));
        };
        self.load_unless(flow, is_loaded, on_loaded).await
    }

    /// Grows with the number of keys, so that reloading reads at most 1,000 of them a second.
    pub(in crate::worker) fn reload_interval(&self) -> Duration {
        Duration::from_millis(self.len.load(Ordering::Relaxed) as u64).max(MIN_RELOAD_INTERVAL)
    }

    pub(in crate::worker) async fn reload(&self, flow: &Flow) -> Result<(), StoreError> {
        self.load_unless(flow, || false, || {}).await
    }

    /// Waits for a load that begins after this call. Concurrent calls share it.
    async fn load_unless(
        &self,
        flow: &Flow,
        is_loaded: impl FnOnce() -> bool,
        on_loaded: impl FnOnce(),
    ) -> Result<(), StoreError> {
        let started_before = self.started_loads.load(Ordering::SeqCst);
        let mut last = self.last_load.lock().await;
        if is_loaded() {
            return Ok(());
        }
        // A load that started before this call may have missed a key.
        if last.number <= started_before {
            let number = self.started_loads.fetch_add(1, Ordering::SeqCst) + 1;
            let error =
                self.read(flow, number).await.err().filter(|error| !means_nothing_stored(flow, error));
            *last = FinishedLoad { number, error };
        }
        if let Some(error) = &last.error {
            return Err(error.clone());
        }
        on_loaded();
        Ok(())
    }

    async fn read(&self, flow: &Flow, number: LoadNumber) -> Result<(), StoreError> {
        let queue = queue_store(flow)?;
        let client = &flow.client;
        let mut after = None;
        loop {
            let page =
                client.call(queue.blocked_keys(&flow.queue, after, PAGE_LEN), client.call_timeout()).await?;
            self.change(|orders| orders.extend(page.orders.iter().map(|&order| (order, number))));
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        // A key that was held during the load has its number too.
        self.change(|orders| {
            orders.retain(|_, seen_in| *seen_in >= number);
            orders.shrink_to_fit();
        });
        Ok(())
    }
}
