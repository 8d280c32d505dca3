//! All that talks to the broker.
//!
//! `consumer` serves one `channel` after the other. Beside it stand `prefetch`, `delivery_limit`, `watch`, and `lost` (why a
//! channel ended). `replies` and `returns` go out by the `publisher`. `queues` are declared, or are as `expected`. What the
//! client finds `unreadable` is fetched over the `wire`, and so are the letters that a `drain` takes.
//!
//! The `subscription` follows the store's availability, `rescue` saves messages from the delivery limit, and `starvation`
//! reports a consumer that receives nothing. `inspect` reads the arguments of the queues before each subscription.

pub(crate) mod channel;
mod close;
pub(crate) mod connection;
pub(crate) mod consumer;
pub(crate) mod delivery_limit;
pub(crate) mod drain;
pub(crate) mod arguments;
pub(crate) mod inspect;
pub(crate) mod channel_error;
mod origin;
pub(crate) mod prefetch;
pub(crate) mod publisher;
pub(crate) mod queues;
pub(crate) mod replies;
pub(crate) mod rescue;
pub(crate) mod requeue;
mod starvation;
pub(crate) mod subscription;
pub(crate) mod tls;
pub(crate) mod unreadable;
pub(crate) mod monitor;
pub(crate) mod wire;
