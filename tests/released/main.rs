//! What the releases promised to their users, checked on every later change: programs written against them, and stores that they
//! made. See README.md.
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
    clippy::needless_question_mark,
    clippy::unused_unit,
    reason = "written as a user would, and tests say what is wrong by failing"
)]

mod stored_data;
mod own;
mod surface;

// What made the data finds the same today.
#[path = "make/src/ids.rs"]
mod ids;
#[path = "make/src/recording_store.rs"]
mod recording_store;
#[path = "make/src/service.rs"]
mod service;
#[path = "make/src/entry_points.rs"]
mod entry_points;
