//! Stage 1 of the worker: turns the messages of a source into events, for a consumer that has a format.

pub(super) mod decode;
mod shared_ack;
