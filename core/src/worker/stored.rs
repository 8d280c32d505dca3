//! The way of a message back from the store's queue, into which a [`handover`](super::handover) has moved it.
//!
//! `queue_source` takes it when it is due, as it does jobs and redriven dead letters. `waker` and `probe` make failed
//! messages due early. The decisions that need no worker, such as the time of a retry, are in `flow/outcome/retries`.

pub(super) mod probe;
pub(crate) mod queue_source;
pub(super) mod waker;
