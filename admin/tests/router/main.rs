//! The router without a browser. The tests with one are those of `einmal serve`.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test says what is wrong by failing")]

mod actions;
mod access;
mod pages;
mod fixture;
