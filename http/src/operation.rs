//! What a handler is told of the operation that it works on.

use einmal::claim::{Claim, Fence};
use einmal::{Context, DedupKey, InvalidSetting};

/// The operation that a request stands for, in the request's extensions: with axum, `Extension<Operation>` is an
/// argument of the handler. Not there where the layer does not ask its store: for other methods, without a key, and in
/// the mode `Off`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    key: DedupKey,
    fence: Fence,
    first: bool,
}

impl Operation {
    pub(crate) fn from_claim(claim: &Claim) -> Self {
        Self { key: claim.key.clone(), fence: claim.fence, first: claim.fence == claim.generation }
    }

    pub(crate) fn accepted(context: &Context) -> Self {
        Self { key: context.key().clone(), fence: context.fence(), first: context.attempt() == 1 }
    }

    pub(crate) fn unclaimed(key: DedupKey) -> Self {
        Self { key, fence: Fence::default(), first: true }
    }

    /// Scope and key: the same on every attempt.
    #[must_use]
    pub const fn key(&self) -> &DedupKey {
        &self.key
    }

    /// An idempotency key for a call that this handler makes: the same on every attempt, and another for every `label`.
    ///
    /// # Errors
    /// When `max_len` is below 32.
    pub fn downstream_key(&self, label: &str, max_len: usize) -> Result<String, InvalidSetting> {
        self.key.downstream_key(label, max_len)
    }

    /// This attempt's fence: a callee that remembers the highest it has seen can refuse an older owner. 0 for a run
    /// that holds no claim.
    #[must_use]
    pub const fn fence(&self) -> Fence {
        self.fence
    }

    /// Whether no request with this key has reached a handler before, as far as the store knows. After one that was cut
    /// off, or whose response was not kept, its effect may have happened. An embedded store forgets one that was cut off
    /// with its process. For an accepted request a run does not count that a shutdown cut off, unless its route
    /// [recovers](crate::Accept::recover).
    #[must_use]
    pub const fn is_first_attempt(&self) -> bool {
        self.first
    }
}
