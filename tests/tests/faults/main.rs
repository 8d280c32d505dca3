//! Fault tests with real processes and servers: SIGKILL, network and store outages, and corrupt files.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test reports a fault by failing"
)]

#[cfg(target_os = "linux")]
mod accept;
mod chaos;
mod corruption;
mod crash_loop;
#[cfg(target_os = "linux")]
mod host_addresses;
mod inbox_modes;
mod job_pool;
mod kill;
mod progress;
mod proxy;
mod pull;
mod relay;
mod relay_held_keys;
mod shared_store;
mod steps;
mod store_outage;
mod worker_files;

use einmal_tests::broker_support as support;
