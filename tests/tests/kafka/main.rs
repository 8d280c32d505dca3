//! Kafka, the real one: the scenarios of a broker's users, by name, and what a broker and a network can do.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test says what is wrong by failing"
)]

mod apart;
#[cfg(feature = "secure")]
mod codecs;
mod conformance;
mod crash_loop;
mod fair;
mod faults;
mod group;
mod kill;
mod kill_on_mock;
mod lag;
mod lanes;
mod letters;
mod log;
mod membership;
mod observe;
mod order;
mod pressure;
mod recreated;
#[cfg(feature = "secure")]
mod registry;
mod relay;
mod relayed;
mod rights;
mod topics;
