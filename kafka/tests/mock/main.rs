//! Tests of consumer groups, commits and rebalances against librdkafka's mock cluster, which needs no broker.
//!
//! The tests count messages by the IDs that their producer chose. Where possible, several groups share one cluster
//! and run concurrently, because the mock takes three seconds to deliver a group's first message.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report errors by panicking, and clippy does not recognize their helpers"
)]

mod backpressure;
mod commits;
mod content;
mod failures;
mod health;
mod rebalance;
mod support;
mod timeouts;
mod worker;
