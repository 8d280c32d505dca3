//! Shared support for the tests that span several crates or processes: broker fixtures, worker processes that get
//! killed, and the chaos and power-loss harnesses.

pub mod amqp;
pub mod amqp_broker;
pub mod amqp_raw;
pub mod amqp_secure;
pub mod chaos;
pub mod crash_loop;
#[cfg(target_os = "linux")]
pub mod failing_disk;
pub mod kafka;
pub mod kafka_broker;
pub mod kafka_proxy;
pub mod kafka_rights;
pub mod kafka_secure;
pub mod kafka_worker;
pub mod log_broker;
pub mod logs;
pub mod points;
pub mod poison;
#[cfg(target_os = "linux")]
pub mod power;
pub mod running;
pub mod shared;
pub mod trial;
pub mod witness;

pub use einmal_services::proxy;
