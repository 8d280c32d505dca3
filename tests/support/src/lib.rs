//! The helpers that several test programs share, so that they are compiled once.
//!
//! Waits and servers are in `einmal-services`, and helpers that need a broker's client are in `einmal-tests`. Each
//! program compiles a generic function again, so keep such functions short.

#![allow(
    missing_docs,
    missing_debug_implementations,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::missing_panics_doc,
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    reason = "this is test code, which reports a fault by panicking"
)]

pub mod clock;
pub mod confirmation;
#[cfg(feature = "database")]
pub mod database;
#[cfg(feature = "sled")]
pub mod embedded;
pub mod example;
#[cfg(feature = "embedded")]
pub mod gateway;
#[cfg(feature = "app")]
pub mod handlers;
pub mod hooks;
#[cfg(feature = "http")]
pub mod http;
#[cfg(any(feature = "app", feature = "worker"))]
pub mod ledger;
pub mod logs;
#[cfg(feature = "redis")]
pub mod redis;
pub mod requests;
#[cfg(feature = "sequences")]
pub mod sequences;
#[cfg(feature = "app")]
pub mod service;
pub mod step_database;
pub mod wide_numbers;
#[cfg(feature = "worker")]
pub mod worker;
