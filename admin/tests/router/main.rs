//! Tests of the admin router without a browser. The browser tests are in the CLI crate, with `einmal serve`.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests report failures by panicking")]

mod access;
mod actions;
mod dead_letters;
mod fixture;
mod held_keys;
mod interruptions;
mod message;
mod on_call;
mod overview;
mod pages;
mod payloads;
mod projection;
mod queues;
mod reruns;
mod results;
mod sessions;
mod waiting;
