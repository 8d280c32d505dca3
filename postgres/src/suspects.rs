//! Keys whose handlers met an error that was the server's trouble, or their own fault. The next run tells: it gets a new
//! connection, and then the same kind of error is the message's.

use std::collections::HashSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use einmal::DedupKey;

/// So many are kept. Then all are forgotten, which costs each of them one more run.
const MAX_KEYS: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct SuspectKeys(Mutex<HashSet<DedupKey>>);

impl SuspectKeys {
    fn lock(&self) -> MutexGuard<'_, HashSet<DedupKey>> {
        // Nothing panics while it is held.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn has(&self, key: &DedupKey) -> bool {
        self.lock().contains(key)
    }

    /// Whether it is new here.
    pub(crate) fn add(&self, key: &DedupKey) -> bool {
        let mut keys = self.lock();
        if keys.len() >= MAX_KEYS {
            keys.clear();
        }
        keys.insert(key.clone())
    }

    pub(crate) fn remove(&self, key: &DedupKey) {
        self.lock().remove(key);
    }
}
