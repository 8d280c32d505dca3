//! Tests of the worker, jobs, relay and operator API without a real broker.
//!
//! Most tests push deliveries into a `manual_source`, advance a manual clock, and inject faults into an in-memory
//! store. The fixtures are in `tests/support`. A test that makes a key run in isolation belongs in
//! `worker_isolation.rs`.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a test reports a fault by failing"
)]

mod after_completion;
mod background_writes;
mod backoff;
mod batch_handlers;
mod batching;
mod circuit_breaker;
mod decoded_events;
mod deferrals;
mod derived_ids;
mod equal_payloads;
mod error_chains;
mod follow;
mod format_paths;
mod handover;
mod health_issues;
mod jobs;
mod key_fairness;
mod lane_claims;
mod lane_duplicates;
mod lanes;
mod late_messages;
mod lease_release;
mod limits;
mod local_claims;
mod maintenance;
mod message_ids;
mod mode_switching;
mod observe_mode;
mod operators;
mod ordering_keys;
mod origins;
mod outbox;
mod outbox_ids;
mod pause_and_rate;
mod payload_json;
mod producer;
mod pull;
mod rebuild;
mod recover;
mod relay;
mod relay_faults;
mod relay_held_keys;
mod single_write;
mod split_events;
mod stalls;
mod steps;
mod stored_messages;
mod unusable_messages;
mod webhook_ids;
mod wide_numbers;

use einmal_test_support::worker as common;
