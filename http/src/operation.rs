//! `Operation`, the request extension that gives a handler its key, fencing token and downstream keys.

use einmal::claim::{Claim, Fence};
use einmal::{Context, DedupKey, InvalidSetting};

/// A request extension that describes the current operation. With axum, add an `Extension<Operation>` argument to the
/// handler.
///
/// It is absent when the layer does not consult the store: for methods that need no key, for requests without a key,
/// and in `Off` mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    key: DedupKey,
    fence: Fence,
}

impl Operation {
    pub(crate) fn from_claim(claim: &Claim) -> Self {
        Self { key: claim.key.clone(), fence: claim.fence }
    }

    pub(crate) fn accepted(context: &Context) -> Self {
        Self { key: context.key().clone(), fence: context.fence() }
    }

    pub(crate) fn unclaimed(key: DedupKey) -> Self {
        Self { key, fence: Fence::default() }
    }

    /// Returns the scope and idempotency key, which are the same on every attempt.
    #[must_use]
    pub const fn key(&self) -> &DedupKey {
        &self.key
    }

    /// Returns an idempotency key for a call that the handler makes. It is the same on every attempt, and differs for
    /// each `label`.
    ///
    /// # Errors
    /// Fails if `max_len` is below 32.
    pub fn downstream_key(&self, label: &str, max_len: usize) -> Result<String, InvalidSetting> {
        self.key.downstream_key(label, max_len)
    }

    /// Returns this attempt's fencing token, or 0 for a run without a claim. A callee that remembers the highest
    /// token can reject a stale owner.
    #[must_use]
    pub const fn fence(&self) -> Fence {
        self.fence
    }
}
