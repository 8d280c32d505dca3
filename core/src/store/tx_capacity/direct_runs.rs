//! A *direct* run is a worker's run that gets its slot before it starts, so that none of the user's code comes before
//! its transaction.
//!
//! Only such a run may get a connection or a transaction from another message's commit. Middleware, `prepare` and a
//! request's caller can set a task-local for the pool's hooks, such as a tenant, or take time that `now()` must include.

use super::{TxCapacity, TxSlot};
use crate::claim::Token;

impl TxSlot {
    /// Records that this slot's run is direct. It takes effect with [`record_run`](Self::record_run).
    pub const fn mark_direct(&mut self) {
        self.is_direct = true;
    }
}

impl TxCapacity {
    /// Returns whether the claim with `token` begins its transaction in a direct run.
    #[must_use]
    pub fn is_direct(&self, token: Token) -> bool {
        self.state().runs.values().any(|run| run.direct == Some(token))
    }
}
