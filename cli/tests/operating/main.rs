//! The program as operators use it: beside workers that run, on real stores and brokers, and in a real browser.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "a test says what is wrong by failing"
)]

#[cfg(any(feature = "kafka", feature = "rabbitmq"))]
mod brokers;
mod harness;
#[cfg(feature = "serve")]
mod admin_ui;
mod redrive_with_crashes;
mod terminal;
