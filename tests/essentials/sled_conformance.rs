//! Runs the conformance suites against the embedded store on sled.
use einmal_test_support::embedded;

einmal_testkit::conformance!(
    embedded::Embedded::<einmal::store::sled::Sled>::default(),
    without = [sharing, hold_sync, damage]
);
einmal_testkit::queue_conformance!(embedded::Embedded::<einmal::store::sled::Sled>::default(), without = []);
einmal_testkit::steps_conformance!(
    embedded::Embedded::<einmal::store::sled::Sled>::default(),
    without = [sharing]
);
