//! Stage 1 of the worker: an adapter's source of deliveries, and the decoding of messages into events.

pub(crate) mod backups;
pub(super) mod decode;
pub(super) mod erased;
pub(super) mod shared_ack;
pub(super) mod source;
