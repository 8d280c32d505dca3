//! [`StepError`], which carries a [`Failure`] through the handler's own error type.

use std::error::Error;
use std::fmt;

use crate::handler::{Failure, FailureKind};

/// Protects against an error that is its own cause.
const MAX_DEPTH: usize = 32;

/// The error of a [step](super::Steps::run). Return it from the handler, with or without added context.
///
/// An error of the step's function has the same effect on the message as it would have outside of a step. If the store
/// has failed or a [rule](super::Steps#rules) was broken, no further step starts in this attempt, and that cause
/// replaces whatever the handler returns, even `Ok`.
#[derive(Debug)]
pub struct StepError(Cause);

/// A link of its own in the chain, because boxing an `anyhow::Error` hides the type of the outermost error.
#[derive(Debug)]
struct Cause(Failure);

impl StepError {
    pub(super) const fn new(failure: Failure) -> Self {
        Self(Cause(failure))
    }

    /// Returns the error of the step's function, or the first of its causes, that has the type `E`.
    #[must_use]
    pub fn downcast_ref<E: Error + 'static>(&self) -> Option<&E> {
        chain(self).find_map(<dyn Error>::downcast_ref)
    }

    /// For adapters: returns the failure of the outermost `StepError` in the chain of `error`.
    #[doc(hidden)]
    #[must_use]
    pub fn find<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Failure> {
        chain(error).find_map(<dyn Error>::downcast_ref::<Cause>).map(|cause| &cause.0)
    }

    /// Returns the failure that a step has put in the chain of `error`, or else an ordinary retry.
    pub(crate) fn restore(error: Box<dyn Error + Send + Sync>) -> Failure {
        match error.downcast::<Self>() {
            Ok(outermost) => outermost.0.0,
            Err(error) => {
                let inner = Self::find(&*error);
                let kind = inner.map_or(FailureKind::Retry(None), |failure| failure.kind.clone());
                let leaves_doubt = inner.is_some_and(|failure| failure.leaves_doubt);
                Failure { kind, source: Some(error), leaves_doubt }
            }
        }
    }
}

pub(super) fn chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source()).take(MAX_DEPTH)
}

impl fmt::Display for StepError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Error for StepError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.0)
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0.error(), &self.0.kind) {
            (Some(error), _) => write!(f, "{error}"),
            (None, FailureKind::Reject(reason) | FailureKind::Park(reason)) => f.write_str(reason),
            (None, _) => f.write_str("a step returned a `Failure`"),
        }
    }
}

impl Error for Cause {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.0.error().map(|error| error as _)
    }
}
