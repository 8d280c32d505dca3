//! RabbitMQs of the tests' own: what a broker and a network can do.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test says what is wrong by failing"
)]

mod faults;
mod own_broker;
mod slow;
