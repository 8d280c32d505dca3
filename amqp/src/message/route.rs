//! Finds the route with which a message first reached its queue. Fingerprints include it, so it must stay the same when
//! the message is republished, or when a dead-letter exchange sends it back with another routing key.
//!
//! A delivery's key is no substitute. It can be a header, and IDs can depend on it, so it must not follow `x-death`.

use bytes::Bytes;
use einmal::__private::route_of;
use einmal::Delivery;
use lapin::types::{AMQPValue, FieldTable};

use super::{AmqpMessage, EXCHANGE};

/// The header in which a republished message records its route, if its other headers would suggest another.
const HEADER: &str = "einmal-first-route";

/// Returns the route of `message` in `queue`. It is empty if the message has none.
pub(super) fn first(message: &AmqpMessage, queue: &str) -> Bytes {
    let headers = message.properties.headers().as_ref();
    if let Some(route) = text(headers, HEADER) {
        return Bytes::copy_from_slice(route);
    }
    // The `x-death` of a republished message has only the routes of that copy.
    let death = headers.filter(|_| text(headers, EXCHANGE).is_none()).and_then(|all| first_death(all, queue));
    let recorded = death.and_then(|death| {
        let key = death.inner().get("routing-keys")?.as_array()?.as_slice().first()?.as_long_string()?;
        Some(route(text(Some(death), "exchange")?, key.as_bytes()))
    });
    Bytes::copy_from_slice(recorded.unwrap_or_else(|| latest(message)))
}

/// Returns the header to add when `delivery` is republished.
pub(super) fn header(delivery: &Delivery, message: &AmqpMessage) -> Option<(&'static str, String)> {
    let route = route_of(delivery).filter(|route| **route != *latest(message))?;
    Some((HEADER, String::from_utf8_lossy(route).into_owned()))
}

fn latest(message: &AmqpMessage) -> &[u8] {
    route(message.exchange.as_bytes(), message.routing_key.as_bytes())
}

/// The default exchange routes by the queue's name, which says nothing about an event. Without a routing key, the
/// exchange's name can be the event's type.
const fn route<'a>(exchange: &'a [u8], routing_key: &'a [u8]) -> &'a [u8] {
    if exchange.is_empty() || routing_key.is_empty() { exchange } else { routing_key }
}

/// Returns the entry of `x-death` for the first time that the message left `queue`. The broker has one entry for each
/// queue and reason, and puts the most recently used first.
fn first_death<'a>(headers: &'a FieldTable, queue: &str) -> Option<&'a FieldTable> {
    let deaths = headers.inner().get("x-death")?.as_array()?.as_slice().iter().rev();
    let queue = Some(queue.as_bytes());
    let mut own =
        deaths.filter_map(AMQPValue::as_field_table).filter(|death| text(Some(death), "queue") == queue);
    let first_reason = text(Some(headers), "x-first-death-reason");
    let has_first_reason = |death: &&FieldTable| text(Some(death), "reason") == first_reason;
    own.clone().find(has_first_reason).or_else(|| own.next())
}

fn text<'a>(table: Option<&'a FieldTable>, name: &str) -> Option<&'a [u8]> {
    Some(table?.inner().get(name)?.as_long_string()?.as_bytes())
}
