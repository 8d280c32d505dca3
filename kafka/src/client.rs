//! All that talks to the broker.
//!
//! `consumer` starts and ends the threads. One of them owns the client: it runs `poll`, is called back in `context`, and
//! knows the `state`. Others `commit`, `ask` what must not hold up the polling, and look at `topics`. `trouble`, `resets`
//! and `damage` say what is wrong, and `rotation` replaces the consumer when its password changes. Dead letters
//! and a relay's messages go out by a `producer`. A `scan` reads a topic of letters, outside the group.

pub(crate) mod ask;
pub(crate) mod commit;
pub(crate) mod consumer;
pub(crate) mod context;
pub(crate) mod damage;
pub(crate) mod poll;
pub(crate) mod producer;
pub(crate) mod resets;
pub(crate) mod rotation;
pub(crate) mod scan;
pub(crate) mod state;
pub(crate) mod topics;
pub(crate) mod trouble;
