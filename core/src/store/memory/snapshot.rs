//! Copies an in-memory store, with which the simulation models a standby that lags behind.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::MemoryStore;
use super::queue::MemoryQueues;
use crate::claim::state::Change;
use crate::error::StoreError;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns an independent store with the records, steps, queues and sequences of `store`, which must be idle meanwhile.
///
/// # Errors
/// When the records exceed the store's limits.
pub fn snapshot(store: &MemoryStore, clock: Arc<dyn crate::clock::Clock>) -> Result<MemoryStore, StoreError> {
    let copy = MemoryStore {
        queues: Arc::new(MemoryQueues(Mutex::new(lock(&store.queues.0).clone()))),
        steps: Arc::new(Mutex::new(lock(&store.steps).clone())),
        time: store.time.clone(),
        ..MemoryStore::new(store.config, clock)
    };
    copy.keys.last_fence.store(store.keys.last_fence.load(Ordering::Relaxed), Ordering::Relaxed);
    for shard in &store.keys.shards {
        for (key, entry) in &lock(shard).records {
            copy.keys.counts.add(key.scope())?;
            copy.keys.lock(key).change(key, Change::Put((*entry.record).clone()), &copy.keys);
        }
    }
    Ok(copy)
}

/// Makes the queues of `store` hand out no number that those of `earlier` have used.
pub fn skip_numbers(store: &MemoryStore, earlier: &MemoryStore) {
    let used = lock(&earlier.queues.0).0.clone();
    lock(&store.queues.0).0.skip_numbers_of(&used);
}
