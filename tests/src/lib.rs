//! Shared support for the tests that span several crates or processes: broker fixtures, worker processes that get
//! killed, and the chaos and power-loss harnesses.

pub mod amqp;
pub mod amqp_broker;
pub mod amqp_raw;
pub mod amqp_secure;
pub mod broker_support;
pub mod chaos;
pub mod crash_loop;
#[cfg(target_os = "linux")]
pub mod failing_disk;
pub mod inbox_worker;
pub mod kafka;
pub mod kafka_acls;
pub mod kafka_broker;
pub mod kafka_diagnostics;
pub mod kafka_proxy;
pub mod kafka_secure;
pub mod kafka_worker;
pub mod kill_points;
pub mod kill_test;
pub mod log_broker;
pub mod poison;
#[cfg(target_os = "linux")]
pub mod power;
pub mod pull_client;
pub mod running;
pub mod shared_store;
pub mod worker_files;
