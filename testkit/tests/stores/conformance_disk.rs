//! Runs the store suite against the simulated disk without a bug. Its harness supports every fault hook, so only the
//! cases for shared stores and for listing are left out. Like a store written for version 0.1.0, it cannot list
//! records.

use einmal_testkit::mutants::{Breach, DiskHarness};

einmal_testkit::conformance!(DiskHarness::new(Breach::None), without = [sharing, listing]);
