//! Test kit of Einmal, for who writes a store, an adapter or a handler.
//!
//! - For a store: the [suite](mod@conformance) that holds every store to its contract, and stores that break
//!   a rule each ([`mutants`]) to hold the suite to its own. Its queue has [a suite too](conformance::queue).
//! - For an adapter: the [suite for sources](sources).
//! - For a worker: [`FaultyStore`], a store that fails on demand; [`hand_source`], a source
//!   driven by hand; [`Duplicator`], which makes of messages what an at-least-once broker may.
//! - For all of them: [`ManualClock`], so that no test waits for real time.

mod clock;
pub mod conformance;
mod dead_letters;
mod duplicator;
mod faulty;
mod manual_source;
pub mod mutants;
pub mod sources;

pub use clock::{ManualClock, START};
pub use dead_letters::MemoryDeadLetters;
pub use duplicator::{Duplicator, Redelivered};
pub use faulty::{Fault, Faults, FaultyStore, Method};
pub use manual_source::{Fate, Hand, HandAck, HandSource, Handle, hand_source};
