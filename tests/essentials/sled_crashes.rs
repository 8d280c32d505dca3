//! Runs the crash tests on sled.

use einmal::{SledConfig as Config, SledStore as Store};

#[path = "../../core/tests/crash/suite.rs"]
mod suite;
