//! RabbitMQ, the real one: the scenarios of a broker's users, by name.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test says what is wrong by failing"
)]

mod arguments;
mod broker_delays;
mod conformance;
mod delivery_limits;
mod faults;
mod health;
mod kill;
mod letters;
mod log;
mod login;
mod own_broker;
mod processes;
mod relay;
#[path = "../kafka/relayed.rs"]
mod relayed;
mod requests;
mod returns;
mod slow;
mod store;
mod undeclared;
mod unreadable;
mod whole_way;
