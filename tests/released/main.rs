//! Compatibility tests: the stores that a release wrote must open, and a rolling upgrade must work. See README.md.
#![allow(
    missing_docs,
    missing_debug_implementations,
    unreachable_pub,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::missing_errors_doc,
    clippy::type_complexity,
    reason = "this is user-style test code, which reports errors by panicking"
)]

mod rolling_upgrade;
mod stored_data;

// These modules generated the test data, and must give the same results with the current code.
#[path = "make/src/auctions.rs"]
mod auctions;
#[path = "make/src/broker_ids.rs"]
mod broker_ids;
#[path = "make/src/derived_ids.rs"]
mod derived_ids;
#[path = "make/src/entry_points.rs"]
mod entry_points;
#[path = "make/src/format_ids.rs"]
mod format_ids;
#[path = "make/src/ids.rs"]
mod ids;
#[path = "make/src/meters.rs"]
mod meters;
#[path = "make/src/nested_route.rs"]
mod nested_route;
#[path = "make/src/recording_store.rs"]
mod recording_store;
#[path = "make/src/service.rs"]
mod service;
#[path = "make/src/single_write.rs"]
mod single_write;
#[path = "make/src/transactions.rs"]
mod transactions;
#[path = "make/src/waiting.rs"]
mod waiting;
