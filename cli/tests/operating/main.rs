//! End-to-end tests of the `einmal` command with running workers, real stores and brokers, and a real browser.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "tests report failures by panicking"
)]

#[cfg(feature = "serve")]
mod admin_ui;
mod brokers;
mod doctor;
mod harness;
mod projection;
mod recovery;
mod redrive_with_crashes;
mod renamed_consumer;
mod terminal;
