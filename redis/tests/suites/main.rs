//! Conformance and state machine tests. Each test starts its own server.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

#[path = "../common/mod.rs"]
mod common;

mod conformance;
mod state_machine;
mod steps;
