//! The [`Steps`] of a request, which its handler finds among the request's extensions.

use einmal::{DedupKey, Steps, StoreError};
use http::Extensions;

use crate::problem::{self, Problem};
use crate::route::Route;

impl Route {
    /// Adds steps that are not recorded to a request without a claim. The steps of an outer layer stay, because that
    /// layer may have a claim.
    pub(crate) fn attach_unclaimed_steps(
        &self,
        key: Option<&DedupKey>,
        extensions: &mut Extensions,
    ) -> Steps {
        extensions.get_or_insert_with(|| self.idempotent.unclaimed_steps(key)).clone()
    }
}

/// Logs why a step could not be run or replayed, and returns the response to the request.
pub(crate) fn report_fault(key: &DedupKey, error: &StoreError) -> Problem {
    tracing::error!(%key, %error, "a step could not be run or replayed; discarding the handler's response");
    if error.is_retryable() || error.is_fatal() {
        return problem::from_store_error(error);
    }
    problem::internal_error("step-failed", "a step could not be run; the request may be partially applied")
}
