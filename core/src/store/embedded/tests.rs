//! The tests of the embedded store. `tests/suite.rs` is compiled once for each database engine.
#![allow(clippy::duplicate_mod, reason = "the same suite runs on each engine")]

#[cfg(feature = "fjall")]
pub(crate) mod on_fjall;
#[cfg(feature = "sled")]
pub(crate) mod on_sled;

/// Any enabled engine, for tests that do not depend on the engine.
#[cfg(feature = "fjall")]
pub(crate) type Any = crate::store::fjall::Fjall;
#[cfg(not(feature = "fjall"))]
pub(crate) type Any = crate::store::sled::Sled;
