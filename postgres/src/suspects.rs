//! Tracks keys whose handlers hit an ambiguous error, which either the server or the message may have caused.
//!
//! The next run of such a key gets a new connection. If it hits an ambiguous error again, that counts as an attempt.

use std::collections::HashSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use einmal::DedupKey;

/// The set is cleared when it reaches this size, which costs each of its keys one extra run.
const MAX_KEYS: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct SuspectKeys(Mutex<HashSet<DedupKey>>);

impl SuspectKeys {
    fn lock(&self) -> MutexGuard<'_, HashSet<DedupKey>> {
        // Nothing panics while the lock is held.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn has(&self, key: &DedupKey) -> bool {
        self.lock().contains(key)
    }

    /// Adds `key`, and returns whether it was absent.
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
