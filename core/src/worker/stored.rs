//! The worker's part of durable retries: the way of a message into the store's queue, and back.
//!
//! `handover` moves a message that must wait into the queue. `queue_source` takes it back when it is due, as it does
//! jobs and redriven dead letters. `waker` and `probe` make failed messages due early. The decisions that need no
//! worker, such as the time of a retry, are in `flow/outcome/retries`.

pub(super) mod handover;
pub(super) mod probe;
pub(crate) mod queue_source;
pub(super) mod waker;
