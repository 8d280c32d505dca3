//! Integration tests of the layer, the webhook receiver and destination, and the client, over loopback sockets.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

mod common;

mod accept;
mod other_layers;
mod client;
mod defaults;
#[cfg(feature = "webhook-destination")]
mod destination;
mod inbox;
mod kill;
mod layer;
mod disconnects;
mod load;
mod modes;
mod options;
mod http2;
mod redis;
mod responses;
mod outbox;
#[cfg(feature = "webhook")]
mod webhooks;
