//! The ways to a server: Cluster, Sentinel, TLS and logins. Each test has real servers of its own.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test says what is wrong by failing"
)]

#[path = "../common/mod.rs"]
mod common;

mod cluster;
mod logins;
mod test_cluster;
mod sentinel;
mod helpers;
mod tls;
