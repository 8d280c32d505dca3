//! The start and the end of a worker and of its tasks.

pub(super) mod cutover;
pub(super) mod member;
pub(super) mod tasks;
