//! The conformance suite for stores. It has a test case for each requirement in the contract of
//! [`DedupStore`](einmal::DedupStore).
//!
//! Implement [`Harness`] to define how your store is opened and how its time advances. The macro
//! [`conformance!`](crate::conformance!) then generates a test for each case. Every case opens its own store.
//!
//! ```
//! use std::time::Duration;
//!
//! use einmal::{MemoryConfig, MemoryStore};
//! use einmal_testkit::ManualClock;
//! use einmal_testkit::conformance::{Bounds, Harness};
//!
//! #[derive(Default)]
//! struct Memory {
//!     clock: ManualClock,
//! }
//!
//! #[async_trait::async_trait]
//! impl Harness for Memory {
//!     type Store = MemoryStore;
//!
//!     async fn open(&self, bounds: Bounds) -> MemoryStore {
//!         let mut config = MemoryConfig::default();
//!         config.max_keys = bounds.max_keys;
//!         config.max_keys_per_scope = bounds.max_keys_per_scope;
//!         MemoryStore::new(config, self.clock.shared())
//!     }
//!
//!     async fn advance(&self, by: Duration) {
//!         self.clock.advance(by);
//!     }
//! }
//!
//! einmal_testkit::conformance!(Memory::default(), without = [durability, sharing, step_wall, hold_sync, damage]);
//! ```
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::missing_panics_doc,
    reason = "the cases are tests, which report failures by panicking"
)]

pub mod batch;
pub mod bounds;
pub mod claim;
pub mod complete;
pub mod concurrency;
pub mod dead_letter;
pub mod durability;
pub(crate) mod erased;
pub mod expiry;
pub mod fail;
pub mod fence;
mod fixture;
mod harness;
pub mod interruption;
pub mod isolation;
mod list;
pub mod operator;
pub(crate) mod optional;
pub mod queue;
pub mod records;
pub mod release;
pub mod renew;
mod run;
pub mod single_write;
pub mod steps;

pub use harness::{Bounds, Harness};
pub use list::{Case, cases};
pub use run::{block_on, failing};
