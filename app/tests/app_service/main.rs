//! Tests of `Service`: its runner, its HTTP servers, its settings, and its first run against each broker.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

mod brokers;
mod common;
mod environment;
mod http;
mod postgres;
mod pull;
mod rollout;
mod runner;
mod traces;
mod unusable;
