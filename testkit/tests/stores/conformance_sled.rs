//! The embedded store on sled against the suite.
use crate::embedded;

einmal_testkit::conformance!(embedded::Embedded::<einmal::store::sled::Sled>::default());
einmal_testkit::queue_conformance!(embedded::Embedded::<einmal::store::sled::Sled>::default());
