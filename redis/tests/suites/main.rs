//! Conformance and state machine tests. Each test starts its own server.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

mod conformance;
mod state_machine;
mod steps;

use einmal_test_support::redis as common;
