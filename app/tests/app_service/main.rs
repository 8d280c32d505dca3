//! Tests of `Service`: its runner, its HTTP servers and its settings. Tests that need the client of a broker or
//! a database are in `tests/tests/app`.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

mod api;
mod crashes;
mod custom_sources;
mod dead_letter_hook;
mod defaults;
mod discarded;
mod environment;
mod failing_endpoints;
mod follows;
mod forms;
mod forwarded_metrics;
mod http;
mod id_rules;
mod incidents;
mod loggers;
mod mounted;
mod nested;
mod outbox;
mod own_loop;
mod poisoned;
mod pool;
mod readiness;
mod rollout;
mod secrets;
mod settings;
mod shared_routes;
mod skip_rate;
mod sms_deadline;
mod steps;
mod stopped;
mod traces;
mod unusable;
mod volume;
mod webhooks;

use einmal_test_support::database;
use einmal_test_support::service as common;
