//! Tests that assert on OpenTelemetry spans. They are a separate program, because they install a global subscriber.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test reports a fault by failing"
)]

mod amqp_ids;
mod common;
mod kafka_ids;
mod trace_context;
