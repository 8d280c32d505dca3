//! The store on a real server: what it answers, and what it makes of a server that fails.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test says what is wrong by failing"
)]

#[allow(dead_code, reason = "other tests use the rest")]
mod common;

mod cancellation;
mod additive;
mod batches;
mod handler_errors;
mod key_limits;
mod clients;
mod conformance;
mod connections;
mod error_text;
mod failover;
mod fencing_tokens;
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
mod released_worker;
mod faults;
mod schema_change;
mod sequences;
mod server_failures;
mod slow_calls;
mod state_machine;
mod switchover;
#[cfg(feature = "tls")]
mod tls;
mod user_settings;
