//! Runs the conformance suites against the in-memory store: directly, as a trait object, and wrapped in a
//! `FaultyStore` that injects no faults.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use einmal::{DedupStore, MemoryConfig, MemoryStore};
use einmal_testkit::conformance::{Bounds, Harness};
use einmal_testkit::{FaultyStore, ManualClock};

/// A harness for a `MemoryStore` that is wrapped as an `S`.
struct Memory<S> {
    clock: ManualClock,
    wrap: fn(MemoryStore) -> S,
}

impl<S> Memory<S> {
    fn new(wrap: fn(MemoryStore) -> S) -> Self {
        Self { clock: ManualClock::new(), wrap }
    }
}

#[async_trait]
impl<S: DedupStore> Harness for Memory<S> {
    type Store = S;

    async fn open(&self, bounds: Bounds) -> S {
        let config = MemoryConfig {
            max_keys: bounds.max_keys,
            max_keys_per_scope: bounds.max_keys_per_scope,
            ..MemoryConfig::default()
        };
        (self.wrap)(MemoryStore::new(config, self.clock.shared()))
    }

    async fn advance(&self, by: Duration) {
        self.clock.advance(by);
    }

    fn lists(&self) -> bool {
        true
    }

    async fn step_wall(&self, seconds: i64) -> bool {
        self.clock.step_wall(seconds);
        true
    }
}

mod typed {
    use super::*;

    einmal_testkit::conformance!(
        Memory::new(|store| store),
        without = [durability, sharing, hold_sync, damage]
    );
    einmal_testkit::queue_conformance!(Memory::new(|store| store), without = []);
    einmal_testkit::steps_conformance!(Memory::new(|store| store), without = [durability, sharing]);
}

mod erased {
    use super::*;

    einmal_testkit::conformance!(
        Memory::<Arc<dyn DedupStore>>::new(|store| Arc::new(store)),
        without = [durability, sharing, hold_sync, damage]
    );
}

mod wrapped {
    use super::*;

    einmal_testkit::conformance!(
        Memory::new(FaultyStore::new),
        without = [durability, sharing, hold_sync, damage]
    );
    einmal_testkit::queue_conformance!(Memory::new(FaultyStore::new), without = []);
    einmal_testkit::steps_conformance!(Memory::new(FaultyStore::new), without = [durability, sharing]);
}
