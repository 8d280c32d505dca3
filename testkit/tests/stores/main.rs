//! The stores against the conformance suite, and the suite against stores that break a rule.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test says what is wrong by failing"
)]

mod conformance_disk;
mod conformance_fjall;
mod conformance_memory;
mod conformance_sled;
mod contract;
mod embedded;
mod faulty_store;
mod mutants;
mod sled_clock;
