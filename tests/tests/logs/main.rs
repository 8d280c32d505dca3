//! Tests on real brokers that assert on log output. They are a separate program, because they install a global
//! subscriber.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test reports a fault by failing"
)]

mod amqp_queue_checks;
#[cfg(feature = "amqp-tls")]
mod amqp_secure;
mod amqp_setups;
mod capture;
#[cfg(feature = "amqp-tls")]
mod certificate_files;
mod kafka_advertised;
mod kafka_lost_offsets;
#[cfg(feature = "secure")]
mod kafka_secure;
mod kafka_setups;
mod kafka_topic_checks;
mod origins;
mod sled;
