//! Tests for the ways to reach a server: Cluster, Sentinel, TLS and authentication. Each test starts its own servers.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

mod cluster;
mod helpers;
mod logins;
mod sentinel;
mod test_cluster;
mod tls;

use einmal_test_support::redis as common;
