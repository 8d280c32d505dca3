//! Runs the conformance suites against the embedded store on fjall.
use crate::embedded;

einmal_testkit::conformance!(
    embedded::Embedded::<einmal::store::fjall::Fjall>::default(),
    without = [sharing, hold_sync, damage]
);
einmal_testkit::queue_conformance!(
    embedded::Embedded::<einmal::store::fjall::Fjall>::default(),
    without = []
);
einmal_testkit::steps_conformance!(
    embedded::Embedded::<einmal::store::fjall::Fjall>::default(),
    without = [sharing]
);
