//! The store on a real server: what it answers, and what it makes of a server that fails.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test says what is wrong by failing"
)]

#[allow(dead_code, reason = "other tests use the rest")]
mod common;

mod abandoned;
mod additive;
mod batches;
mod blame;
mod bounds;
mod clients;
mod conformance;
mod connections;
mod error_text;
mod failover;
mod fences;
mod http;
mod inbox;
mod jobs;
mod kill;
mod language;
mod lists;
mod monitor;
mod pooler;
mod purge;
mod queue;
mod release;
mod scenarios;
mod schema_change;
mod sequences;
mod server;
mod slow_calls;
mod state;
mod switchover;
#[cfg(feature = "tls")]
mod tls;
mod user_settings;
