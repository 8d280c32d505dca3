//! The broker-independent code that the examples `kafka_worker` and `amqp_worker` share.
//!
//! - Booking payments: start reading at `handler`, which writes to a file (`ledger`) or to the store (`accounts`).
//! - Configuring and running a worker: `settings` and `session`.
//! - Signals, monitoring and output: `signals`, `metrics`, `progress` and `report`.
//! - Generating payments: `produce` and `stream`.

#![allow(
    missing_docs,
    missing_debug_implementations,
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    reason = "only the example programs use this library"
)]

pub mod accounts;
pub mod handler;
pub mod ledger;
pub mod metrics;
pub mod produce;
pub mod progress;
pub mod report;
pub mod session;
pub mod settings;
#[path = "../../edge/src/signals.rs"]
pub mod signals;
pub mod stream;
