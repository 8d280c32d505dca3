//! The embedded store on fjall against the suite.
use crate::embedded;

einmal_testkit::conformance!(embedded::Embedded::<einmal::store::fjall::Fjall>::default());
einmal_testkit::queue_conformance!(embedded::Embedded::<einmal::store::fjall::Fjall>::default());
