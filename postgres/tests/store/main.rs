//! Integration tests of the store against a real PostgreSQL server, including server failures.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

#[allow(dead_code, reason = "some helpers are only used with optional features")]
mod common;

mod additive;
mod batches;
mod cancellation;
mod check;
mod cleanup;
mod clients;
mod conformance;
mod connections;
mod ended_tx;
mod error_text;
mod failover;
mod faults;
mod fencing_tokens;
mod handler_errors;
mod http;
mod http_errors;
mod inbox;
mod inbox_modes;
mod isolation;
mod jobs;
#[cfg(any(feature = "sqlx-0_8", feature = "sqlx-0_9"))]
mod joined_commit;
mod key_limits;
mod kill;
mod lagging_standby;
mod language;
mod lists;
mod lookup;
mod managed;
mod monitor;
mod pool_capacity;
#[cfg(feature = "sqlx-0_8")]
mod pool_password;
#[cfg(all(unix, feature = "sqlx-0_8"))]
mod pool_tls;
mod pooler;
mod purge;
mod queue;
mod queue_numbers;
mod required_server;
mod schema_change;
mod sequences;
mod server_failures;
mod silence;
mod single_write;
mod slow_calls;
#[cfg(any(feature = "sqlx-0_8", feature = "sqlx-0_9"))]
mod spares;
mod state_machine;
mod statistics;
mod steady_state;
mod steps;
mod switchover;
#[cfg(feature = "tls")]
mod tls;
mod user_settings;
mod wrapped_errors;
