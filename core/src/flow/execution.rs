//! Step 2b: decides whether a claimed message starts, and runs its handler, by itself or in a batch.

pub(super) mod attempt;
pub(crate) mod batch;
pub(crate) mod crash_loop;
mod early_messages;
pub(super) mod expiry;
pub(super) mod isolation;
pub(super) mod late_messages;
mod lock_timeout;
pub(crate) mod rebuild;
pub(super) mod recover;
pub(crate) mod replay;
pub(super) mod start;
