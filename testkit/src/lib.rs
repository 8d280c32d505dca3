//! Tools for testing Einmal stores, adapters and handlers.
//!
//! - For stores: the [conformance suite](mod@conformance) checks a store against its contract, and the [queue
//!   suite](conformance::queue) checks its queue. [`mutants`] has deliberately broken stores that test the suite
//!   itself.
//! - For adapters: the [conformance suite for sources](sources).
//! - For workers and handlers: [`FaultyStore`] injects store faults, [`manual_source`] creates a source that the test
//!   controls, and [`Duplicator`] simulates at-least-once delivery.
//! - For all tests: [`ManualClock`] replaces real time, and [`MemoryDeadLetters`] records dead letters.

mod clock;
pub mod conformance;
mod dead_letters;
mod duplicator;
mod faulty;
mod manual_source;
pub mod mutants;
mod released_names;
pub mod sources;

pub use clock::{ManualClock, START};
pub use dead_letters::MemoryDeadLetters;
pub use duplicator::{Duplicator, Redelivered};
pub use faulty::{Fault, Faults, FaultyStore, Method};
pub use manual_source::{Handle, ManualAck, ManualSource, Settlement, SourceController, manual_source};

// The names that these items had in earlier versions.
#[doc(hidden)]
pub use self::{
    ManualAck as HandAck, ManualSource as HandSource, Settlement as Fate, SourceController as Hand,
};
#[doc(hidden)]
pub use manual_source::manual_source as hand_source;
