//! Integration tests of the NATS adapter. Each test starts its own server.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report errors by panicking"
)]

mod advisory;
mod cluster;
mod conformance;
mod dead_letters;
mod discards;
mod faults;
mod fixture;
mod login;
mod power_loss;
mod relay;
mod restarts;
mod settings;
mod setups;
mod subjects;
mod workers;

use einmal_tests::broker_support;
