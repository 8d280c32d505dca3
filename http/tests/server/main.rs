//! The layer, webhooks in both directions, and the client, on real sockets.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test says what is wrong by failing"
)]

mod common;

mod accept;
mod around;
mod client;
mod defaults;
#[cfg(feature = "webhook-destination")]
mod destination;
mod inbox;
mod kill;
mod layer;
mod leaving;
mod load;
mod modes;
mod options;
mod plain;
mod redis;
mod responses;
mod sending;
#[cfg(feature = "webhook")]
mod webhooks;
