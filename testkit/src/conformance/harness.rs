//! The [`Harness`] trait, through which the suite opens and controls the store under test.

use std::time::Duration;

use async_trait::async_trait;
use einmal::claim::Rules;
use einmal::{DedupKey, DedupStore};

/// The key limits that a store is opened with.
#[doc(alias = "Limits")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// The maximum number of records in the store.
    pub max_keys: usize,
    /// The maximum number of records in one scope.
    pub max_keys_per_scope: usize,
}

impl Default for Bounds {
    /// Returns limits that no case reaches.
    fn default() -> Self {
        Self { max_keys: 1_000_000, max_keys_per_scope: 1_000_000 }
    }
}

/// Opens a store, advances its time, and optionally injects crashes and other faults.
///
/// Each case gets its own harness. The optional methods default to "unsupported", and a case that needs such a method
/// [does not apply](crate::conformance!). There are two exceptions, based on the store's
/// [capabilities](einmal::Capabilities). A durable store must implement [`reopen`](Harness::reopen), and a shared
/// store must implement [`another`](Harness::another).
#[async_trait]
pub trait Harness: Send + Sync + 'static {
    /// The store under test.
    type Store: DedupStore;

    /// Opens a new, empty store with these limits.
    async fn open(&self, bounds: Bounds) -> Self::Store;

    /// Advances time for all stores of this harness. If the store uses a server's clock, this has to sleep.
    async fn advance(&self, by: Duration);

    /// Returns the rules for the cases' claims. Every wait in the suite derives from these durations, so a harness
    /// that uses real time can choose short ones. Most cases must finish within the retention, so it should be at
    /// least 40 times the lease and 40 times the maximum delay.
    fn rules(&self) -> Rules {
        Rules {
            lease: Duration::from_secs(30),
            retention: Duration::from_secs(24 * 3600),
            max_failures: 3,
            max_crashes: 2,
            max_delay: Duration::from_secs(60),
            max_result: usize::MAX,
        }
    }

    /// Returns whether the store must support [listing records](DedupStore::list_records). If this is `false`, the
    /// store may respond to a listing with an error.
    fn lists(&self) -> bool {
        false
    }

    /// Moves the wall clock of the store's host by `seconds`, without advancing time. Returns `false` if unsupported.
    async fn step_wall(&self, seconds: i64) -> bool {
        let _ = seconds;
        false
    }

    /// Closes the store gracefully and opens it again, as a restart does. Returns `None` if the store is not durable.
    async fn reopen(&self, store: Self::Store) -> Option<Self::Store> {
        drop(store);
        None
    }

    /// Simulates a crash and opens the store again, losing everything that was not durable. The default
    /// implementation calls [`reopen`](Harness::reopen).
    async fn crash(&self, store: Self::Store) -> Option<Self::Store> {
        self.reopen(store).await
    }

    /// Opens the store a second time, as another process would. Returns `None` if the store is not shared.
    async fn another(&self, store: &Self::Store) -> Option<Self::Store> {
        let _ = store;
        None
    }

    /// Blocks all further writes before they are synced to disk. Returns `false` if unsupported.
    async fn hold_sync(&self, store: &Self::Store) -> bool {
        let _ = store;
        false
    }

    /// Waits until a write is blocked. It is called only after [`hold_sync`](Harness::hold_sync) has returned `true`.
    async fn wait_held(&self, store: &Self::Store) {
        let _ = store;
    }

    /// Unblocks the writes.
    async fn release_sync(&self, store: &Self::Store) {
        let _ = store;
    }

    /// Corrupts the record of `key`, so that it cannot be decoded. Returns `false` if unsupported.
    async fn damage(&self, store: &Self::Store, key: &DedupKey) -> bool {
        let _ = (store, key);
        false
    }
}
