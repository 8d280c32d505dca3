//! Says which confirmed writes a server can still lose, as far as its periodic checks show.
//!
//! The checks are numbered when they begin. A write has the number of the latest check at its confirmation as its
//! *mark*, so a check covers the writes with lower marks than its own number. That needs no clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// For `einmal-redis`: the results of a store's checks of its server.
#[derive(Debug, Default)]
pub struct WriteChecks {
    started: AtomicU64,
    safe: Mutex<Option<SafeWrites>>,
}

/// For `einmal-redis`: how far the writes are safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SafeWrites {
    /// The writes that were confirmed before this check began are safe.
    pub before_check: u64,
    /// What the later ones wait for. It completes "messages are not acknowledged yet, because".
    pub reason: &'static str,
}

impl WriteChecks {
    fn lock(&self) -> MutexGuard<'_, Option<SafeWrites>> {
        self.safe.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of a check that is about to ask the server.
    pub fn begin(&self) -> u64 {
        self.started.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Records what the checks have shown. `None` means that no write has to wait for them.
    pub fn record(&self, safe: Option<SafeWrites>) {
        *self.lock() = safe;
    }

    /// Returns the mark of a write that has just been confirmed.
    pub(crate) fn mark(&self) -> u64 {
        self.started.load(Ordering::SeqCst)
    }

    pub(crate) fn safe_writes(&self) -> Option<SafeWrites> {
        *self.lock()
    }
}
