//! End-to-end tests of `amqp_worker`, through its flags, signals, files and HTTP endpoint.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

mod real;
mod support;
mod without_broker;

use einmal_test_support::example as worker;
