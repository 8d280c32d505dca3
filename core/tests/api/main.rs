//! The core, through its public functions.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test says what is wrong by failing"
)]

mod cloud_events;
mod panics;
mod producer_formats;
mod state_model;
mod worker;
