//! Integration tests of the MQTT adapter. Each test starts its own Mosquitto.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report errors by panicking"
)]

mod acknowledgements;
mod bridge;
mod destination;
mod doctor;
mod expiry;
mod fixture;
mod login;
mod messages;
mod sessions;
mod wire;

use einmal_tests::broker_support::relay;
