//! End-to-end tests of `kafka_worker`, through its flags, signals, files and HTTP endpoint.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

mod mock;
mod real;
mod support;

use einmal_test_support::example as worker;
