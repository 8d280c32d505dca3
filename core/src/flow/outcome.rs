//! Step 3: decides what is stored for a run: a completion, a retry or a dead letter.

pub(super) mod completion;
pub(super) mod dead_letters;
pub(super) mod deferral;
pub(super) mod end;
pub(super) mod failed_attempts;
pub(super) mod failure;
pub(crate) mod hook;
pub(crate) mod retries;
