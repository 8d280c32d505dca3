//! Integration tests of the Kafka adapter against a real broker, including broker and network faults.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report errors by panicking"
)]

mod acls;
mod advisory;
mod backpressure;
mod check;
mod commits;
mod conformance;
mod consumer_protocol;
mod crash_loop;
mod dead_letters;
#[cfg(target_os = "linux")]
mod equal_payloads;
mod exit;
mod fairness;
mod faults;
mod flow_control;
mod group;
mod identity;
mod kill;
mod lag;
mod lanes;
mod logging;
mod observe;
mod producer_limits;
mod quota;
mod rebuild;
mod recreated;
#[cfg(feature = "secure")]
mod registry;
mod relay;
mod stalls;
mod static_membership;
mod stuck;
#[cfg(feature = "secure")]
mod tokens;
mod tombstones;
mod topics;
#[cfg(feature = "secure")]
mod zstd;

use einmal_tests::broker_support as support;
