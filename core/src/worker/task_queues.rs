//! Queues that each have a task for as long as there is something in them.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

pub(super) struct TaskQueues<K, T>(Mutex<HashMap<K, Queue<T>>>);

struct Queue<T> {
    items: VecDeque<T>,
    arrived: Arc<Notify>,
}

impl<K: Clone + Eq + Hash, T> TaskQueues<K, T> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<K, Queue<T>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Puts each item behind the others of its queue. Returns the queues whose tasks must be started.
    pub(super) fn push(&self, items: impl IntoIterator<Item = (K, T)>) -> Vec<K> {
        let (mut queues, mut new) = (self.lock(), Vec::new());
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

    pub(super) fn take(&self, key: &K, max: usize, into: impl FnMut(T)) {
        if let Some(Queue { items, .. }) = self.lock().get_mut(key) {
            items.drain(..max.min(items.len())).for_each(into);
        }
    }

    /// Notified when the queue is no longer empty.
    pub(super) fn arrived(&self, key: &K) -> Arc<Notify> {
        self.lock().get(key).map(|queue| Arc::clone(&queue.arrived)).unwrap_or_default()
    }

    /// Takes the queue away if it is empty. Its task must then take nothing more.
    pub(super) fn end(&self, key: &K) -> bool {
        let mut queues = self.lock();
        let is_empty = queues.get(key).is_none_or(|queue| queue.items.is_empty());
        if is_empty {
            queues.remove(key);
        }
        is_empty
    }
}
