//! Tests that read the log of their process.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test says what is wrong by failing"
)]

mod amqp_queue_checks;
#[cfg(feature = "amqp-tls")]
mod amqp_secure;
mod kafka_topic_checks;
#[cfg(feature = "secure")]
mod kafka_secure;
mod origins;
