//! A delivery's route, which is its address in [fingerprints](super::fingerprint) if its position and key don't show that.
//!
//! On RabbitMQ, it is the routing key with which the message first reached its queue. An empty route means that the
//! message has no address, or that the address is unknown.

use bytes::Bytes;

use super::delivery::{Delivery, Header};

/// Carries the route of a stored message. A [`Delivery`] never shows it. This is a stored format.
const HEADER: &str = "einmal-stored-route";

/// For adapters: sets the route of `delivery`.
#[must_use]
pub fn with_route(delivery: Delivery, route: Bytes) -> Delivery {
    delivery.with_route(Some(route))
}

/// For adapters: returns the route of `delivery`.
#[must_use]
pub fn route_of(delivery: &Delivery) -> Option<&Bytes> {
    delivery.route()
}

/// Returns the header to add when `delivery` is stored.
pub(crate) fn header(delivery: &Delivery) -> Option<(&'static str, Bytes)> {
    delivery.route().map(|route| (HEADER, route.clone()))
}

/// Removes the header, and returns its route.
pub(crate) fn take_header(headers: &mut Vec<Header>) -> Option<Bytes> {
    let index = headers.iter().rposition(|(name, _)| &**name == HEADER)?;
    headers.remove(index).1
}
