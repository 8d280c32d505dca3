//! Crash tests for the embedded stores: checks which data survives when the process aborts or is killed.
#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]
#![allow(clippy::duplicate_mod, reason = "the same suite runs on each engine")]

#[cfg(feature = "fjall")]
mod on_fjall;
#[cfg(feature = "sled")]
mod on_sled;
