//! Tests of services, handlers and HTTP routes that need a broker, a database server, or the client of one.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

mod batches;
mod brokers;
mod containers;
mod containers_local;
mod environment;
mod follow_logs;
mod http_nested;
mod http_on_redis;
mod job_patterns;
mod key_fairness;
mod lost_writes;
mod mistakes;
mod operating;
mod optional_calls;
mod order;
mod postgres;
mod postgres_handlers;
mod pull;
mod rebuild;
mod retries;
mod routing_keys;
mod send_futures;
mod sent_jobs;
mod settings;
mod station;
mod wide_numbers;
mod without_ids;

use einmal_test_support::handlers as handler_common;
use einmal_test_support::http as http_common;
use einmal_test_support::service as common;
