//! Runs the store and queue suites against the embedded store on sled.
use crate::embedded;

einmal_testkit::conformance!(embedded::Embedded::<einmal::store::sled::Sled>::default());
einmal_testkit::queue_conformance!(embedded::Embedded::<einmal::store::sled::Sled>::default());
