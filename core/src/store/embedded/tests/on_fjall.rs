//! Runs the embedded store's test suite on fjall.

use crate::store::fjall::Fjall as Database;

#[path = "suite.rs"]
pub(crate) mod suite;
