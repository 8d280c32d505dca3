//! A map of FIFO queues, each of which is served by one task for as long as it is not empty.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

pub(in crate::worker) struct TaskQueues<K, T>(Mutex<HashMap<K, Queue<T>>>);

struct Queue<T> {
    items: VecDeque<T>,
    arrived: Arc<Notify>,
}

impl<K: Clone + Eq + Hash, T> TaskQueues<K, T> {
    pub(in crate::worker) fn new() -> Self {
        Self(Mutex::default())
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<K, Queue<T>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends each item to its queue. Returns the keys of new queues, for which the caller must spawn a task.
    pub(in crate::worker) fn push(&self, items: impl IntoIterator<Item = (K, T)>) -> Vec<K> {
        let mut queues = self.lock();
        let mut new = Vec::new();
        for (key, item) in items {
            let queue = queues.entry(key).or_insert_with_key(|key| {
                new.push(key.clone());
                Queue { items: VecDeque::new(), arrived: Arc::default() }
            });
            if queue.items.is_empty() {
                queue.arrived.notify_one();
            }
            queue.items.push_back(item);
        }
        new
    }

    /// Creates a queue, for which the caller must spawn a task.
    pub(in crate::worker) fn insert(&self, key: K, items: VecDeque<T>) {
        self.lock().insert(key, Queue { items, arrived: Arc::default() });
    }

    /// Returns `items` to the front of a queue.
    pub(in crate::worker) fn put_back(&self, key: &K, items: VecDeque<T>) {
        if let Some(queue) = self.lock().get_mut(key) {
            items.into_iter().rev().for_each(|item| queue.items.push_front(item));
        }
    }

    /// Removes a queue whose task has ended, and returns its items.
    pub(in crate::worker) fn remove(&self, key: &K) -> VecDeque<T> {
        self.lock().remove(key).map(|queue| queue.items).unwrap_or_default()
    }

    pub(in crate::worker) fn len(&self, key: &K) -> usize {
        self.lock().get(key).map_or(0, |queue| queue.items.len())
    }

    /// Removes up to `max` items from the front of a queue, and passes each to `consume`.
    pub(in crate::worker) fn take(&self, key: &K, max: usize, consume: impl FnMut(T)) {
        if let Some(Queue { items, .. }) = self.lock().get_mut(key) {
            items.drain(..max.min(items.len())).for_each(consume);
        }
    }

    /// Visits a queue from its back until `visit` returns `false`, and returns whether it never did.
    pub(in crate::worker) fn all_from_back(&self, key: &K, visit: impl FnMut(&mut T) -> bool) -> bool {
        self.lock().get_mut(key).is_none_or(|queue| queue.items.iter_mut().rev().all(visit))
    }

    /// Returns a handle that is notified when the queue stops being empty.
    pub(in crate::worker) fn arrived(&self, key: &K) -> Arc<Notify> {
        self.lock().get(key).map(|queue| Arc::clone(&queue.arrived)).unwrap_or_default()
    }

    /// Removes the queue if it is empty, and returns whether it did. Its task must then end.
    pub(in crate::worker) fn remove_if_empty(&self, key: &K) -> bool {
        let mut queues = self.lock();
        let is_empty = queues.get(key).is_none_or(|queue| queue.items.is_empty());
        if is_empty {
            queues.remove(key);
        }
        is_empty
    }
}
