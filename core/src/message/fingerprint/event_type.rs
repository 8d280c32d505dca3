//! Finds the type of an event, which is often outside its payload.
//!
//! This reads only the headers and the key, because a dead letter retains nothing else for its redrive. The results
//! are part of stored fingerprints, so a changed rule would turn duplicates into conflicts.

use bytes::Bytes;

use crate::message::delivery::Delivery;

/// The headers that the adapters add to each message.
const NATS_MARKER: &str = "stream-position";
const MQTT_MARKER: &str = "mqtt-topic-name";
const SQS_MARKER: &str = "sqs-message-id";
/// In the order of precedence, and without `-`, `_`, `.` and the prefix `X-`.
const TYPE_HEADERS: [&str; 9] = [
    "cetype",
    "eventtype",
    "messagetype",
    "msgtype",
    "detailtype",
    "eventname",
    "messagename",
    "type",
    "event",
];

/// A type's namespace, which may be empty, and its name.
pub(super) type EventType<'a> = [&'a [u8]; 2];

fn header<'a>(delivery: &'a Delivery, name: &'a str) -> Option<&'a [u8]> {
    delivery.header(name).last()?.map(Bytes::as_ref)
}

/// Returns the type that the producer has stated, in an EventBridge envelope or in a header.
pub(super) fn stated(delivery: &Delivery) -> Option<EventType<'_>> {
    if let Some(name) = header(delivery, "eventbridge-detail-type") {
        return Some([header(delivery, "eventbridge-source").unwrap_or_default(), name]);
    }
    [NATS_MARKER, SQS_MARKER, "sns-TopicArn"].into_iter().find_map(|marker| header(delivery, marker))?;
    in_header(delivery)
}

/// Returns the stated and the implied type of a message from any broker. They are part of IDs by content.
pub(in crate::message) fn all(delivery: &Delivery) -> [[&[u8]; 2]; 2] {
    [stated(delivery).or_else(|| in_header(delivery)), implied(delivery)].map(Option::unwrap_or_default)
}

pub(super) fn in_header(delivery: &Delivery) -> Option<EventType<'_>> {
    let candidates = delivery.headers().iter().filter_map(|(name, value)| {
        let name = name.strip_prefix(['x', 'X']).unwrap_or(name);
        let letters =
            || name.bytes().filter(|byte| !b"-_.".contains(byte)).map(|byte| byte.to_ascii_lowercase());
        Some((TYPE_HEADERS.iter().position(|known| letters().eq(known.bytes()))?, value.as_deref()?))
    });
    // The order of headers can change in a dead letter.
    candidates.min().map(|(_, name)| [b"".as_slice(), name])
}

/// Returns the type that the address implies: the name of the SNS topic with the notification's subject, the NATS
/// subject, or the MQTT topic.
pub(super) fn implied(delivery: &Delivery) -> Option<EventType<'_>> {
    if let Some(topic) = header(delivery, "sns-TopicArn") {
        // A producer may retry in another region.
        let name = topic.rsplit(|byte| *byte == b':').next()?;
        return Some([name, header(delivery, "sns-Subject").unwrap_or_default()]);
    }
    if header(delivery, NATS_MARKER).is_none() {
        let topic = delivery.key()?.as_ref();
        return (header(delivery, MQTT_MARKER)? == topic).then_some([b"".as_slice(), topic]);
    }
    // A worker may consume a stream of dead letters, which have their original subject in a header.
    Some([b"".as_slice(), header(delivery, "einmal-subject").or(delivery.key().map(Bytes::as_ref))?])
}
