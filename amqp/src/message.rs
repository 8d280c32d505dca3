//! Converts an AMQP message into Einmal's [`Delivery`], and a delivery back into properties for republishing.

pub(crate) mod dead_letter;
mod expiry;
pub(crate) mod properties;
mod route;
pub(crate) mod stored;

use std::sync::Arc;

use bytes::Bytes;
use einmal::__private::{expiry_header, with_route};
use einmal::{DeadLetter, Delivery, Header, Position, SystemClock, Timestamp};
use lapin::BasicProperties;
use lapin::message::Delivery as LapinDelivery;
use lapin::types::{AMQPValue, FieldTable, ShortString};

use crate::config::{OrderKey, short_string};

/// The headers in which a republished message records its original exchange and routing key.
pub(crate) const EXCHANGE: &str = "einmal-exchange";
pub(crate) const ROUTING_KEY: &str = "einmal-routing-key";
/// The header in which a dead letter names its ordering header, if it is not ordered by routing key.
pub(crate) const ORDER_HEADER: &str = "einmal-order-header";

/// The `delivery_mode` of a message that survives a restart of the broker.
pub(crate) const PERSISTENT: u8 = 2;

/// The AMQP details of a message. [`Delivery::original`] returns this for deliveries from RabbitMQ.
///
/// ```
/// # fn example(context: &einmal::Context) -> Option<&str> {
/// let message = context.delivery().original::<einmal_amqp::AmqpMessage>()?;
/// message.properties.app_id().as_ref().map(|id| id.as_str())
/// # }
/// ```
#[derive(Clone, PartialEq)]
#[non_exhaustive]
pub struct AmqpMessage {
    /// The exchange that the message was first published to.
    pub exchange: String,
    /// The routing key that the message was first published with.
    pub routing_key: String,
    /// The broker's redelivered flag. It is only a hint, and can be wrong in both directions.
    pub redelivered: bool,
    /// All properties, including the headers with their AMQP types.
    pub properties: BasicProperties,
}

/// Omits the properties, because headers can be as sensitive as the payload.
impl std::fmt::Debug for AmqpMessage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { exchange, routing_key, redelivered, .. } = self;
        let mut debug = f.debug_struct("AmqpMessage");
        debug.field("exchange", exchange).field("routing_key", routing_key).field("redelivered", redelivered);
        debug.finish_non_exhaustive()
    }
}

/// Converts a lapin message into a [`Delivery`], for your own loop around `einmal_app::Processor` or
/// [`Idempotent::process`].
///
/// The delivery exposes the properties as headers, so that message IDs are found in them, and has everything that a
/// dead letter or a reply needs. The payload and properties are moved out of `message`, and its acker stays usable.
///
/// [`Idempotent::process`]: einmal::Idempotent::process
///
/// # What your loop must do
/// - Call `basic_qos` before `basic_consume`, and treat the end of the stream as an error.
/// - Acknowledge once with `message.ack`, never with `channel.basic_ack`.
/// - Reconnect with backoff. lapin's `enable_auto_recover` redelivers silently and can stall unnoticed.
/// - With `Idempotent`, publish dead letters with `AmqpDeadLetters`. Also wait on `Later`, because a requeued message
///   returns immediately and can count against the delivery limit.
/// - Finish all prefetched messages, including their backoffs, within the broker's `consumer_timeout`.
#[doc(alias = "to_delivery")]
pub fn delivery_of(queue: impl Into<Arc<str>>, message: &mut LapinDelivery) -> Delivery {
    // The queue's type is unknown here, so this can't be a health issue.
    static WARNING: std::sync::Once = std::sync::Once::new();
    let queue = queue.into();
    if is_transient(&message.properties) && message.properties.reply_to().is_none() {
        WARNING.call_once(|| tracing::warn!("{}", describe_transient(&queue)));
    }
    take(queue, &OrderKey::default(), message)
}

pub(crate) fn is_transient(properties: &BasicProperties) -> bool {
    *properties.delivery_mode() != Some(PERSISTENT)
}

pub(crate) fn describe_transient(queue: &str) -> String {
    format!(
        "the queue {queue:?} receives messages that are not persistent. Unless it is a quorum queue, the broker loses \
         them when it restarts: publish them with `delivery_mode` 2, or use a quorum queue"
    )
}

/// Moves the contents of a message from `queue` into a delivery, leaving its acker in place.
pub(crate) fn take(queue: Arc<str>, order_key: &OrderKey, lapin_delivery: &mut LapinDelivery) -> Delivery {
    let payload = Bytes::from(std::mem::take(&mut lapin_delivery.data));
    let properties = std::mem::take(&mut lapin_delivery.properties);
    let table = properties.headers().as_ref().map(FieldTable::inner);
    let header_text = |name: &str| match table?.get(name)? {
        AMQPValue::LongString(text) => std::str::from_utf8(text.as_bytes()).ok().map(str::to_owned),
        _ => None,
    };
    let message = AmqpMessage {
        exchange: header_text(EXCHANGE).unwrap_or_else(|| lapin_delivery.exchange.to_string()),
        routing_key: header_text(ROUTING_KEY).unwrap_or_else(|| lapin_delivery.routing_key.to_string()),
        redelivered: lapin_delivery.redelivered,
        properties,
    };
    expiry::apply(delivery(queue, order_key, message, payload), &SystemClock)
}

fn delivery(queue: Arc<str>, order_key: &OrderKey, message: AmqpMessage, payload: Bytes) -> Delivery {
    let headers = headers(&message.properties);
    let key = match order_key {
        OrderKey::RoutingKey => Some(Bytes::copy_from_slice(message.routing_key.as_bytes())),
        OrderKey::Header(name) => headers.iter().find(|header| *header.0 == **name).and_then(|h| h.1.clone()),
    };
    // A quorum queue records how often the message was delivered before.
    let earlier_deliveries =
        message.properties.headers().as_ref().and_then(|table| table.inner().get("x-delivery-count"));
    let attempt = earlier_deliveries
        .and_then(integer)
        .and_then(|earlier_deliveries| u32::try_from(earlier_deliveries.saturating_add(1)).ok());
    // Republishing clears the broker's flag, which may be the only trace of a crash.
    let is_redelivered = message.redelivered || headers.iter().any(|header| *header.0 == *ROUTING_KEY);
    let sent_at = *message.properties.timestamp();
    let route = route::first(&message, &queue);
    with_route(Delivery::new(Position::in_queue(queue), Some(payload)), route)
        .with_key(key)
        .with_headers(headers)
        .with_attempt_hint(attempt)
        .with_redelivered(is_redelivered)
        .with_sent_at(sent_at.map(|seconds| Timestamp::from_micros(seconds.saturating_mul(1_000_000))))
        .with_original(message)
}

/// Returns the descriptive properties under their usual header names, followed by the headers as text. Headers that
/// hold tables or arrays are available only in [`AmqpMessage::properties`].
fn headers(properties: &BasicProperties) -> Vec<Header> {
    let descriptive = [
        ("message-id", properties.message_id()),
        ("content-type", properties.content_type()),
        ("content-encoding", properties.content_encoding()),
        ("correlation-id", properties.correlation_id()),
        ("type", properties.kind()),
        ("app-id", properties.app_id()),
    ];
    let descriptive = descriptive.into_iter().filter_map(|(name, value)| {
        let value = value.as_ref()?.as_str();
        Some((name.into(), Some(Bytes::copy_from_slice(value.as_bytes()))))
    });
    let table = properties.headers().iter().flat_map(|table| table.inner());
    let table = table.filter_map(|(name, value)| Some((name.as_str().into(), text(value)?)));
    descriptive.chain(table).collect()
}

/// Converts a header value to text. Returns `Some(None)` for a void value, and `None` if there is no text form.
fn text(value: &AMQPValue) -> Option<Option<Bytes>> {
    let bytes = match value {
        AMQPValue::LongString(text) => Bytes::copy_from_slice(text.as_bytes()),
        AMQPValue::ShortString(text) => Bytes::copy_from_slice(text.as_str().as_bytes()),
        AMQPValue::ByteArray(bytes) => Bytes::copy_from_slice(bytes.as_slice()),
        AMQPValue::Boolean(value) => value.to_string().into(),
        AMQPValue::Float(value) => value.to_string().into(),
        AMQPValue::Double(value) => value.to_string().into(),
        AMQPValue::Timestamp(value) => value.to_string().into(),
        AMQPValue::Void => return Some(None),
        AMQPValue::FieldArray(_) | AMQPValue::FieldTable(_) | AMQPValue::DecimalValue(_) => return None,
        number => integer(number)?.to_string().into(),
    };
    Some(Some(bytes))
}

fn integer(value: &AMQPValue) -> Option<i64> {
    Some(match value {
        AMQPValue::ShortShortInt(value) => (*value).into(),
        AMQPValue::ShortShortUInt(value) => (*value).into(),
        AMQPValue::ShortInt(value) => (*value).into(),
        AMQPValue::ShortUInt(value) => (*value).into(),
        AMQPValue::LongInt(value) => (*value).into(),
        AMQPValue::LongUInt(value) => (*value).into(),
        AMQPValue::LongLongInt(value) => *value,
        _ => return None,
    })
}

/// Escapes NUL as `\0`, because lapin reads strings that contain it but refuses to write them.
fn escape_nul(text: &ShortString) -> ShortString {
    match text.as_str().contains('\0') {
        true => ShortString::truncated(text.as_str().replace('\0', "\\0")),
        false => text.clone(),
    }
}

type PropertySetter = fn(BasicProperties, ShortString) -> BasicProperties;

/// Returns whether the broker interprets or maintains this header, so that it must not be republished.
///
/// `CC` and `BCC` would route further copies elsewhere. With the `x-death` headers, the broker would mistake a
/// message that returns from its delay queue for a dead-letter cycle, and drop it.
pub(crate) fn is_broker_header(name: &str) -> bool {
    ["CC", "BCC", "x-delivery-count", "x-acquired-count"].contains(&name)
        || name.starts_with("x-death")
        || name.starts_with("x-first-death-")
        || name.starts_with("x-last-death-")
}

/// Returns the properties for republishing `delivery`, with `extra_headers` added. Headers that Einmal or the broker
/// added earlier are left out.
pub(crate) fn republish_properties<'a>(
    delivery: &Delivery,
    extra_headers: impl IntoIterator<Item = (&'a str, String)>,
) -> BasicProperties {
    let mut table = FieldTable::default();
    let mut add = |name: &str, value: String| {
        table.insert(short_string(name), AMQPValue::LongString(value.into()));
    };
    let message = delivery.original::<AmqpMessage>();
    if let Some(message) = message {
        add(EXCHANGE, message.exchange.clone());
        add(ROUTING_KEY, message.routing_key.clone());
        if let Some((name, route)) = route::header(delivery, message) {
            add(name, route);
        }
    }
    if let Some((name, at)) = expiry_header(delivery) {
        add(name, at);
    }
    extra_headers.into_iter().for_each(|(name, value)| add(name, value));
    let properties = message.map(|message| message.properties.clone()).unwrap_or_default();
    for (name, value) in properties.headers().iter().flat_map(|table| table.inner()) {
        if !name.as_str().starts_with(DeadLetter::HEADER_PREFIX) && !is_broker_header(name.as_str()) {
            table.insert(escape_nul(name), value.clone());
        }
    }
    // `expiration` is not copied, because the copy could expire while it waits. Neither is `user_id`, which the
    // broker checks against the publishing user.
    let copied: [(_, PropertySetter); 7] = [
        (properties.content_type(), BasicProperties::with_content_type),
        (properties.content_encoding(), BasicProperties::with_content_encoding),
        (properties.correlation_id(), BasicProperties::with_correlation_id),
        (properties.reply_to(), BasicProperties::with_reply_to),
        (properties.message_id(), BasicProperties::with_message_id),
        (properties.kind(), BasicProperties::with_type),
        (properties.app_id(), BasicProperties::with_app_id),
    ];
    let copy = BasicProperties::default().with_headers(table).with_delivery_mode(PERSISTENT);
    let mut copy = copied.into_iter().fold(copy, |copy, (value, set)| match value {
        Some(value) => set(copy, escape_nul(value)),
        None => copy,
    });
    if let Some(priority) = *properties.priority() {
        copy = copy.with_priority(priority);
    }
    if let Some(timestamp) = *properties.timestamp() {
        copy = copy.with_timestamp(timestamp);
    }
    copy
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_from_a_custom_loop_keeps_its_properties_as_a_dead_letter() {
        let mut lapin_delivery =
            LapinDelivery::mock(7, "shop".into(), "orders".into(), false, b"{}".to_vec());
        let mut headers = FieldTable::default();
        headers.insert("tenant".into(), AMQPValue::LongString("a".into()));
        lapin_delivery.properties =
            BasicProperties::default().with_message_id("m-1".into()).with_headers(headers);
        let delivery = delivery_of("orders", &mut lapin_delivery);
        assert_eq!(delivery.payload().unwrap(), "{}");
        let header = |name: &str| delivery.headers().iter().find(|header| *header.0 == *name);
        assert_eq!(header("message-id").unwrap().1.as_ref().unwrap(), "m-1");

        let dead_letter = republish_properties(&delivery, vec![("einmal-reason", "rejected".to_owned())]);
        assert_eq!(dead_letter.message_id().as_ref().unwrap().as_str(), "m-1");
        let headers = dead_letter.headers().as_ref().unwrap().inner();
        let names: Vec<_> = headers.keys().map(ShortString::as_str).collect();
        assert_eq!(names, ["einmal-exchange", "einmal-reason", "einmal-routing-key", "tenant"]);
    }

    #[test]
    fn republished_message_drops_broker_headers_and_escapes_nul() {
        let mut lapin_delivery = LapinDelivery::mock(7, "".into(), "orders".into(), false, Vec::new());
        let mut headers = FieldTable::default();
        for name in [
            "CC",
            "BCC",
            "x-delivery-count",
            "x-death",
            "x-first-death-queue",
            "x-last-death-reason",
            "x-mine",
            "a\0b",
        ] {
            headers.insert(name.into(), AMQPValue::Boolean(true));
        }
        lapin_delivery.properties =
            BasicProperties::default().with_message_id("m\0".into()).with_headers(headers);
        let copy = republish_properties(&delivery_of("orders", &mut lapin_delivery), Vec::new());
        assert_eq!(copy.message_id().as_ref().unwrap().as_str(), "m\\0");
        let names: Vec<_> =
            copy.headers().as_ref().unwrap().inner().keys().map(ShortString::as_str).collect();
        assert_eq!(names, ["a\\0b", "einmal-exchange", "einmal-routing-key", "x-mine"]);
    }
}
