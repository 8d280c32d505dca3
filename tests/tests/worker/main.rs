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

mod after_completion;
mod batch_handlers;
mod batching;
mod limits;
mod claims;
mod lane_duplicates;
mod dead_letters;
mod error_chains;
mod handler_failures;
mod store_faults;
mod background_writes;
mod message_ids;
mod inbox;
mod jobs;
mod lane_claims;
mod lanes;
mod late_messages;
mod leases;
mod mode_switching;
mod observe_mode;
mod operators;
mod origins;
mod local_claims;
mod payload_json;
mod recover;
mod relay;
mod relay_faults;
mod idempotent_run;
mod outbox;
mod stalls;
mod shutdown;
mod maintenance;
mod webhook_ids;
mod wide_numbers;
