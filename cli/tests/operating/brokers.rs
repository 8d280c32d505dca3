//! Tests `einmal collect` on real brokers: dead letters are imported into the store, and redriven to a running
//! worker.

mod fixture;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "mqtt")]
mod mqtt;
#[cfg(feature = "nats")]
mod nats;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
mod sqs;
