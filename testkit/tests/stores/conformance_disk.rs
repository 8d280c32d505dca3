//! The suite against the pretended disk that keeps its contract. This store offers every hook of a harness,
//! so that no case passes here without a look, but those of shared stores and of lists: it can't list, as
//! a store of the first release can't.

use einmal_testkit::mutants::{Breach, DiskHarness};

einmal_testkit::conformance!(DiskHarness::new(Breach::None));
