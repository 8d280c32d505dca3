//! Tests that read the spans of their process.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test says what is wrong by failing"
)]

mod amqp_ids;
mod common;
mod kafka_ids;
mod trace_context;
