//! The [`Steps`] of a request, which its handler finds among the request's extensions.

use einmal::{DedupKey, Steps};
use http::{Extensions, response};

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

/// Returns whether `response` reports that a step could not be run or replayed. No policy may store such a response,
/// because that would complete the request and remove its finished steps.
pub(crate) fn is_step_failure(steps: &Steps, response: &response::Parts) -> bool {
    response.status.as_u16() >= 400 && steps.has_failed()
}
