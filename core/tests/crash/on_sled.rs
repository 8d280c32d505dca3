//! Runs the crash tests on sled.

use einmal::{SledConfig as Config, SledStore as Store};

#[path = "suite.rs"]
mod suite;
