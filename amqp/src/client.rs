//! All code that communicates with the broker.
//!
//! - `consumer` runs the reconnect loop. For each `connection`, `channel` receives and acknowledges deliveries, until
//!   it fails with a `channel_error` or is shut down by `close`.
//! - `subscription` consumes only while the store is available. `monitor` polls the queue, `starvation` detects a
//!   consumer that receives nothing, and `prefetch` adapts the prefetch count.
//! - `queues` declares queues. For queues that others declared, `inspect` reads their `arguments` before each
//!   subscription.
//! - `rescue` saves messages that approach the `delivery_limit` of a quorum queue.
//! - `publisher` publishes dead letters and `replies`, and the delayed messages of `requeue`.
//! - `wire` is a frame-level connection for messages that lapin can't parse. `unreadable` uses it to dead-letter
//!   them, and `dead_letter_reader` to collect dead letters.

pub(crate) mod arguments;
pub(crate) mod channel;
pub(crate) mod channel_error;
mod close;
pub(crate) mod connection;
pub(crate) mod consumer;
pub(crate) mod delivery_limit;
pub(crate) mod dead_letter_reader;
pub(crate) mod inspect;
pub(crate) mod monitor;
mod origin;
pub(crate) mod prefetch;
pub(crate) mod publisher;
pub(crate) mod queues;
pub(crate) mod replies;
pub(crate) mod requeue;
pub(crate) mod rescue;
mod starvation;
pub(crate) mod subscription;
pub(crate) mod tls;
pub(crate) mod unreadable;
pub(crate) mod wire;
