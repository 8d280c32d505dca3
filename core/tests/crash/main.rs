//! Runs the crash tests on fjall. `tests/essentials` runs them on sled.
#![cfg(feature = "fjall")]
#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use einmal::{FjallConfig as Config, FjallStore as Store};

mod suite;
