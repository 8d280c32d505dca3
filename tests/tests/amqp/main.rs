//! Integration tests of the RabbitMQ adapter against a real broker, including broker and network faults.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report errors by panicking"
)]

mod advisory;
mod arguments;
mod bindings;
mod broker_delays;
mod broker_restart;
mod check;
mod conformance;
mod dead_letters;
mod delivery_limits;
mod end_to_end;
mod equal_payloads;
mod existing_queues;
mod expiry;
mod failover;
mod faults;
mod flow_control;
mod imitations;
mod kill;
mod lag;
mod logging;
mod login;
mod multiple_workers;
mod old_handlers;
mod relay;
mod replies;
mod retries;
mod slow;
mod starvation;
mod store_outage;
mod takeover;
mod topology;
mod unreadable;

use einmal_tests::broker_support as support;
