//! The worker, with a source by hand and a clock that a test moves: in order and without, at its bounds, and when
//! something fails.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a test says what is wrong by failing"
)]

mod common;

mod after;
mod batch_handlers;
mod batches;
mod bounds;
mod claims;
mod copies;
mod dead_letters;
mod error_chains;
mod failures;
mod faults;
mod finished;
mod ids;
mod inbox;
mod jobs;
mod jobs_stores;
mod lane_runs;
mod lanes;
mod late;
mod leases;
mod modes;
mod observe;
mod operators;
mod origins;
mod outage;
mod payload_json;
mod recover;
mod relay;
mod relay_faults;
mod run;
mod sending;
mod stalls;
mod stop;
mod upkeep;
mod webhook_ids;
mod wide_numbers;
