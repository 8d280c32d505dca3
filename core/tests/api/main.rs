//! Integration tests that use only the public API of the `einmal` crate.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

mod cloud_events;
mod panics;
mod producer_formats;
mod state_model;
mod worker;
