//! Runs the crash tests on fjall.

use einmal::{FjallConfig as Config, FjallStore as Store};

#[path = "suite.rs"]
mod suite;
