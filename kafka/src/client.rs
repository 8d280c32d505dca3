//! All code that communicates with the broker through librdkafka.
//!
//! - `consumer` starts and stops the threads. A `session` is one librdkafka client with its threads.
//! - The poll thread owns the client. It runs the loop in `poll`, receives the callbacks in `context`, and keeps the
//!   `state`.
//! - Helper threads make the blocking calls: `commit`, `metadata`, `probe` and `topics`.
//! - `monitor` derives consumer lag and health issues, which `health` and `membership` track. `resets` and
//!   `corrupt_batch` explain two specific errors.
//! - The session is replaced when `topic_ids` detects a recreated topic or `membership` detects a lost join.
//!   `start_offset` validates the committed offset of a new assignment.
//! - `rotation` replaces the consumer when its password changes.
//! - `producer` publishes dead letters and relayed messages. `scan` reads a dead-letter topic outside the group.

pub(crate) mod commit;
pub(crate) mod consumer;
pub(crate) mod context;
pub(crate) mod corrupt_batch;
pub(crate) mod health;
pub(crate) mod membership;
pub(crate) mod metadata;
pub(crate) mod monitor;
pub(crate) mod poll;
pub(crate) mod probe;
pub(crate) mod producer;
pub(crate) mod resets;
pub(crate) mod rotation;
pub(crate) mod scan;
pub(crate) mod session;
pub(crate) mod start_offset;
pub(crate) mod state;
pub(crate) mod topic_ids;
pub(crate) mod topics;
