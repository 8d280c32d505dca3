//! The start and the end of a worker.

pub(super) mod cutover;
pub(super) mod member;
