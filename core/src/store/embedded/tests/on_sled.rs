//! Runs the embedded store's test suite on sled.

use crate::store::sled::Sled as Database;

#[path = "suite.rs"]
pub(crate) mod suite;
