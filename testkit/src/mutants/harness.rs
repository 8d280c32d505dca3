//! The conformance harness for the store on the simulated disk.

use std::time::Duration;

use async_trait::async_trait;
use einmal::DedupKey;

use super::{Breach, Disk};
use crate::ManualClock;
use crate::conformance::{Bounds, Harness};

/// A harness that opens [`Disk`] stores with one deliberate bug.
///
/// # Examples
///
/// ```
/// use einmal_testkit::conformance::failing;
/// use einmal_testkit::mutants::{Breach, DiskHarness};
///
/// // List the conformance cases that detect a deliberate bug.
/// fn detected_by(bug: Breach) -> Vec<&'static str> {
///     failing(|| DiskHarness::new(bug)).into_keys().collect()
/// }
/// ```
#[derive(Clone, Debug)]
pub struct DiskHarness {
    clock: ManualClock,
    breach: Breach,
}

impl DiskHarness {
    /// Creates a harness for stores with the given bug.
    #[must_use]
    pub fn new(breach: Breach) -> Self {
        Self { clock: ManualClock::new(), breach }
    }
}

#[async_trait]
impl Harness for DiskHarness {
    type Store = Disk;

    async fn open(&self, bounds: Bounds) -> Disk {
        Disk::new(self.breach, bounds, self.clock.shared())
    }

    async fn advance(&self, by: Duration) {
        self.clock.advance(by);
    }

    async fn step_wall(&self, seconds: i64) -> bool {
        self.clock.step_wall(seconds);
        true
    }

    async fn reopen(&self, store: Disk) -> Option<Disk> {
        Some(store.reopen())
    }

    async fn crash(&self, store: Disk) -> Option<Disk> {
        Some(store.crash())
    }

    async fn hold_sync(&self, store: &Disk) -> bool {
        store.hold_sync(true);
        true
    }

    async fn wait_held(&self, store: &Disk) {
        store.wait_held().await;
    }

    async fn release_sync(&self, store: &Disk) {
        store.hold_sync(false);
    }

    async fn damage(&self, store: &Disk, key: &DedupKey) -> bool {
        store.damage(key);
        true
    }
}
