//! A busy service on a cluster of three brokers that lose their leaders.
//!
//! Only the long suite runs this program. To run it by itself, start PostgreSQL with `cargo xtask services up`, and
//! use `cargo test -p einmal-tests --test clusters -- --test-threads=1`.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

mod kafka_cluster;
mod ledger;
mod rabbitmq_cluster;
