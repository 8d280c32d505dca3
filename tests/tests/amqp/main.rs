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
mod starvation;
mod kill;
mod dead_letters;
mod logging;
mod login;
mod broker_restart;
mod multiple_workers;
mod relay;
#[path = "../kafka/relayed.rs"]
mod test_relay;
mod replies;
mod retries;
mod slow;
mod store_outage;
mod existing_queues;
mod unreadable;
mod end_to_end;
