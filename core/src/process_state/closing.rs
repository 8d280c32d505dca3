//! Lets a service close its store without interrupting handlers that it does not own.
//!
//! A receiver, a layer or an `Idempotent` may share the store of a service. If the store were closed under its handler,
//! the effect would happen, the outcome would be lost, and the redelivery would repeat the effect.

use tokio_util::sync::{CancellationToken, DropGuard};

use super::LocalState;
use crate::error::StoreError;

/// A service's view of everything in this process that uses its store.
#[derive(Debug)]
pub struct StoreUsers<'a>(pub &'a LocalState);

impl StoreUsers<'_> {
    /// Returns whether closing the store makes its other handles fail, which is the case for an embedded store.
    #[must_use]
    pub fn fail_after_close(&self) -> bool {
        self.0.disk().is_some()
    }

    /// Returns the number of keys that are being claimed, or whose outcome is not stored yet.
    #[must_use]
    pub fn held_keys(&self) -> usize {
        self.0.0.keys.lock().held()
    }

    /// Makes new claims wait until the guard is dropped.
    #[must_use]
    pub fn pause_claims(&self) -> DropGuard {
        let resumed = CancellationToken::new();
        self.0.0.keys.lock().pause_until(resumed.clone());
        resumed.drop_guard()
    }

    /// Starts the store's maintenance, which otherwise waits for the first claim, so that
    /// [`fatal_error`](Self::fatal_error) also reports the failure of an idle store.
    pub fn start_maintenance(&self) {
        self.0.0.maintenance.start(self.0);
    }

    /// Lets the maintenance outlive the store's current users until the result is dropped, so that it can report a
    /// consumer that has stopped.
    #[must_use]
    pub fn keep_maintenance(&self) -> Box<dyn Send> {
        Box::new(self.0.0.maintenance.handles())
    }

    /// Returns the error of the store's last maintenance, if only a restart helps. The modes `Observe` and `Off` work
    /// without a store.
    #[must_use]
    pub fn fatal_error(&self) -> Option<StoreError> {
        let maintenance = &self.0.0.maintenance;
        maintenance.purge_error().filter(|error| error.is_fatal() && maintenance.is_enforced())
    }
}
