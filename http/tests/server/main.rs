//! Integration tests of the layer, the webhook receiver and destination, and the client, over loopback sockets.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

mod accept;
mod client;
mod defaults;
#[cfg(feature = "webhook-destination")]
mod destination;
#[cfg(feature = "webhook")]
mod discarded_settings;
mod disconnects;
mod error_responses;
mod http2;
mod inbox;
mod kill;
mod layer;
mod load;
mod modes;
mod multipart;
mod nested;
mod options;
mod other_layers;
mod outbox;
mod responses;
mod sent_ids;
#[cfg(feature = "webhook")]
mod stalls;
#[cfg(feature = "webhook")]
mod webhooks;
#[cfg(feature = "webhook")]
mod without_service;

use einmal_test_support::http as common;
