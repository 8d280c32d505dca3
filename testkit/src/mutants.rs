//! Mutation testing for the [conformance suite](mod@crate::conformance). Each mutant is a store with one deliberate
//! bug, and must fail exactly the cases that cover that bug.

mod breach;
mod disk;
mod gate;
mod harness;

pub use breach::Breach;
pub use disk::Disk;
pub use harness::DiskHarness;
