//! Runs the conformance suites against the built-in stores, and tests the test kit itself.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

mod conformance_disk;
mod conformance_fjall;
mod conformance_memory;
mod contract;
mod disk_limits;
mod downtime;
mod embedded_expiry;
mod embedded_steps;
mod erase_mutants;
mod extending;
mod faulty_store;
mod formats;
mod long_running;
mod mutants;
mod released_capacity;
mod retention;
mod sled_clock;
mod step_databases;
mod step_mutants;
mod waiting_messages;

use einmal_test_support::{embedded, gateway};
