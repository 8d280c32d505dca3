//! Tracks the writes of this process that the store has not confirmed yet: the backlog of outcomes, and the errors of
//! writes that are being retried.
//!
//! They are tracked per store and not per worker, because they can outlive the worker that started them, and because a
//! duplicate in any other worker waits for them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use slab::Slab;
use tokio::sync::watch;

use crate::error::{StoreError, StoreErrorKind};

/// The maximum size of the backlog. Once it is reached, no new key is claimed.
const MAX_BYTES: usize = 64 * 1024 * 1024;
/// The approximate memory that an outcome takes in addition to its result and its outbox messages.
const OVERHEAD_BYTES: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct PendingWrites {
    backlog: watch::Sender<Backlog>,
    /// The last error of each write that is being retried.
    errors: Mutex<Slab<StoreError>>,
}

/// The outcomes that are being stored in the background.
#[derive(Debug, Default)]
struct Backlog {
    outcomes: usize,
    bytes: usize,
}

impl PendingWrites {
    /// Counts an outcome of this size towards the backlog while the guard lives.
    pub(crate) fn add_to_backlog(self: &Arc<Self>, bytes: usize) -> InBacklog {
        let bytes = bytes + OVERHEAD_BYTES;
        self.backlog.send_modify(|backlog| {
            backlog.outcomes += 1;
            backlog.bytes += bytes;
        });
        InBacklog(Arc::clone(self), bytes)
    }

    pub(crate) fn backlog_len(&self) -> usize {
        self.backlog.borrow().outcomes
    }

    /// Waits until the backlog is empty.
    pub(crate) async fn backlog_drained(&self) {
        // This fails only without a sender, and `self` holds the sender.
        drop(self.backlog.subscribe().wait_for(|backlog| backlog.outcomes == 0).await);
    }

    /// Returns a `Full` error if the backlog has reached its limit. Callers check this before they start new work,
    /// because a finished outcome is never dropped.
    pub(crate) fn check_capacity(&self) -> Result<(), StoreError> {
        let Backlog { outcomes, bytes } = *self.backlog.borrow();
        if bytes < MAX_BYTES {
            return Ok(());
        }
        let message = format!(
            "{outcomes} finished outcomes are waiting for the store, which is the limit of {} MiB; no new work starts until \
             the store accepts them",
            MAX_BYTES >> 20
        );
        Err(StoreError::new(StoreErrorKind::Full, message).without_advice())
    }

    /// Marks a write as being retried after `error` while the guard lives.
    pub(crate) fn retrying(&self, error: StoreError) -> Retrying<'_> {
        Retrying(self, self.errors().insert(error))
    }

    /// Returns the error of any one of the writes that are being retried.
    pub(crate) fn error(&self) -> Option<StoreError> {
        self.errors().iter().next().map(|(_, error)| error.clone())
    }

    fn errors(&self) -> MutexGuard<'_, Slab<StoreError>> {
        self.errors.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A guard that counts one outcome towards the backlog. It holds the outcome's size in bytes.
pub(crate) struct InBacklog(Arc<PendingWrites>, usize);

impl Drop for InBacklog {
    fn drop(&mut self) {
        self.0.backlog.send_modify(|backlog| {
            backlog.outcomes -= 1;
            backlog.bytes -= self.1;
        });
    }
}

/// A guard that marks one write as being retried. It holds the index of the write's error in `errors`.
pub(crate) struct Retrying<'a>(&'a PendingWrites, usize);

impl Drop for Retrying<'_> {
    fn drop(&mut self) {
        self.0.errors().try_remove(self.1);
    }
}
