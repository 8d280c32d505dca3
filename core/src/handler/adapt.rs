//! For `einmal-app`: what is needed to build other kinds of handlers on top of [`Run`](super::Run).

use std::error::Error;

use serde::de::DeserializeOwned;

use super::Failure;
pub use super::provisional::LookupStore;
pub use super::route::{Routed, SharedRoute, run_routes};
pub use super::run::{Batch, Effects, Running};
pub use super::timer::AttemptTimer;
use crate::message::delivery::Delivery;
pub use crate::message::format::hint::with_hint;
use crate::message::payload;

/// The start of the reason for a payload that can't be deserialized.
pub const UNREADABLE: &str = "the payload can't be read";
/// The start of the reason for a message in which a router finds no type.
pub const NO_TYPE: &str = "no message type was found in";
/// The start of the reason for a message whose type has no route.
pub const NO_ROUTE: &str = "no route matches";
/// The start of the reason for an error that is marked as permanent. Headings omit it, also from stored errors.
pub const PERMANENT: &str = "the handler failed with a permanent error";
/// Like [`PERMANENT`], for an error that is marked as that of an unavailable dependency.
pub const UNAVAILABLE: &str = "a dependency is unavailable";

/// An error that a handler function can return. This trait lives here because only the crate that defines
/// [`Failure`] can rely on it not being an `Error`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be the error of a handler",
    note = "use `anyhow::Error`, `Box<dyn Error + Send + Sync>`, `Failure`, or any `Error + Send + Sync`"
)]
pub trait AnyError: 'static {
    /// Converts the error into a failure that is retried, unless it is a failure already.
    fn into_failure(self) -> Failure;
}

#[diagnostic::do_not_recommend]
impl<E: Into<Box<dyn Error + Send + Sync>> + 'static> AnyError for E {
    fn into_failure(self) -> Failure {
        Failure::retry(self)
    }
}

impl AnyError for Failure {
    fn into_failure(self) -> Failure {
        self
    }
}

/// Like [`Context::json`](super::Context::json), for a message that has no context yet.
///
/// # Errors
/// Returns a rejection if the payload is not JSON of this type.
pub fn read_json<T: DeserializeOwned>(delivery: &Delivery) -> Result<T, Failure> {
    let json = delivery.json().map(AsRef::as_ref);
    let read = payload::for_handler(json, delivery.is_decoded());
    read.map_err(|error| Failure::reject(with_hint(format!("{UNREADABLE}: {error}"), delivery)))
}

/// Returns a failure that has the same effect on the message as `failure`, but no error.
#[must_use]
pub fn without_error(failure: &Failure) -> Failure {
    Failure::from_kind(failure.kind.clone())
}

/// Removes the error from `failure` and returns it.
pub fn take_error(failure: &mut Failure) -> Option<Box<dyn Error + Send + Sync>> {
    failure.source.take()
}
