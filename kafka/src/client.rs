//! All that talks to the broker.
//!
//! `consumer` starts and ends the threads. One of them owns the client: it runs `poll`, is called back in `context`, and
//! knows the `state`. Others `commit`, `ask` what must not hold up the polling, and look at `topics`. `trouble`, `resets`
//! and `damage` say what is wrong, and `rotation` replaces the consumer when its password changes. Dead letters
//! and a relay's messages go out by a `producer`. A `scan` reads a topic of letters, outside the group.
//!
//! A `session` is one librdkafka client, which is replaced when `topic_ids` finds a recreated topic or `membership`
//! finds a lost join. `start` checks the offset of a new assignment. `monitor` derives health and lag, with a `probe`.

pub(crate) mod metadata;
pub(crate) mod commit;
pub(crate) mod consumer;
pub(crate) mod context;
pub(crate) mod corrupt_batch;
pub(crate) mod membership;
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
pub(crate) mod health;
