//! Tests of services, handlers and HTTP routes that need a broker, a database server, or the client of one.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

#[allow(dead_code, reason = "shared with the tests of einmal-app")]
#[path = "../../../app/tests/app_service/common.rs"]
mod common;
#[allow(dead_code, reason = "shared with the tests of einmal-app")]
#[path = "../../../app/tests/app_handlers/common.rs"]
mod handler_common;
#[path = "../../../http/tests/server/common/mod.rs"]
mod http_common;

mod brokers;
mod environment;
mod http_on_redis;
mod operating;
mod postgres;
mod postgres_handlers;
mod pull;
mod rebuild;
mod retries;
mod settings;
mod wide_numbers;
