//! Kafka, the real one: the scenarios of a broker's users, by name, and what a broker and a network can do.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test says what is wrong by failing"
)]

mod identity;
#[cfg(feature = "secure")]
mod zstd;
mod conformance;
mod crash_loop;
mod fairness;
mod faults;
mod group;
mod kill;
mod kill_on_mock;
mod lag;
mod lanes;
mod dead_letters;
mod logging;
mod static_membership;
mod observe;
mod commits;
mod backpressure;
mod recreated;
#[cfg(feature = "secure")]
mod registry;
mod relay;
mod test_relay;
mod acls;
mod topics;
