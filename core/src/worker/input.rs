//! Step 1: the sources of deliveries, which are an adapter and the store's queue, and their decoding into events.

pub(super) mod backups;
pub(super) mod decode;
pub(super) mod erased;
pub(crate) mod queue_source;
pub(super) mod shared_ack;
pub(super) mod source;
