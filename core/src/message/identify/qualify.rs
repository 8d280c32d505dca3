//! Appends a retry count to an ID, or prefixes it with its topic. This distinguishes operations for which a producer
//! uses the same ID.

use serde_json::Value;
use sha2::{Digest, Sha256};

use super::IdSource;
use super::frameworks::is_envelope;
use super::payload_reader::PayloadReader;
use crate::message::delivery::Delivery;
use crate::message::id::{InvalidId, MAX_LEN, MessageId};

/// Appends `#retry-<count>` to the ID of a Celery or MassTransit retry. These frameworks request another run by
/// resending a message with the same ID and a retry count. The first attempt keeps the plain ID, and so does an ID
/// that the framework did not assign.
pub(super) fn with_retry_count(
    id: MessageId,
    source: &IdSource,
    delivery: &Delivery,
    reader: &mut PayloadReader,
) -> Result<MessageId, InvalidId> {
    let count = match source {
        IdSource::MassTransit => mass_transit_retry_count(delivery, reader),
        IdSource::Header(name) | IdSource::DebeziumOutbox(name) => {
            // On RabbitMQ, MassTransit also puts its ID into the `message-id` property, which is tried first.
            let is_property = name.eq_ignore_ascii_case("message-id");
            match celery_retry_count(&id, delivery) {
                None if is_property => mass_transit_retry_count(delivery, reader),
                count => count,
            }
        }
        _ => None,
    };
    match count {
        None | Some(0) => Ok(id),
        Some(count) => hash_if_too_long(&format!("{}#retry-{count}", id.as_str())),
    }
}

/// Prefixes the ID with the topic or queue name. The length marks where the name ends, so that different pairs never
/// get the same ID.
pub(super) fn with_topic(id: &MessageId, delivery: &Delivery) -> Result<MessageId, InvalidId> {
    let position = delivery.position();
    let kind = if position.offset().is_some() { "topic" } else { "queue" };
    let name = position.source();
    hash_if_too_long(&format!("{kind}:{}:{name}:{}", name.len(), id.as_str()))
}

/// Derives the ID of the event at `index` from the ID of its message.
pub(super) fn with_event_index(id: &MessageId, index: u32) -> Result<MessageId, InvalidId> {
    hash_if_too_long(&format!("{}#{index}", id.as_str()))
}

pub(super) fn hash_if_too_long(id: &str) -> Result<MessageId, InvalidId> {
    if id.len() <= MAX_LEN {
        MessageId::new(id)
    } else {
        MessageId::new(format!("sha256:{}", hex::encode(Sha256::digest(id))))
    }
}

/// Returns Celery's retry count, or `None` unless the message is a task and `id` is the ID of that task.
fn celery_retry_count(id: &MessageId, delivery: &Delivery) -> Option<u64> {
    let is_task = header(delivery, "task").is_some();
    if !is_task || header(delivery, "id") != Some(id.as_str()) {
        return None;
    }
    header(delivery, "retries")?.parse().ok()
}

/// Returns MassTransit's redelivery count, from the message's headers or else from those in its JSON envelope.
fn mass_transit_retry_count(delivery: &Delivery, reader: &mut PayloadReader) -> Option<u64> {
    #[derive(serde::Deserialize)]
    struct Envelope {
        #[serde(default)]
        headers: Value,
    }
    let without_envelope = redelivery_count(delivery, &Value::Null);
    if !is_envelope(delivery) {
        return without_envelope;
    }
    // The envelope matters only if it changes the count. Otherwise, skipping the payload needs no warning.
    let changed_count = |envelope: Envelope| {
        let with_envelope = redelivery_count(delivery, &envelope.headers);
        if with_envelope == without_envelope { None } else { Some(with_envelope) }
    };
    reader.find(delivery, changed_count).unwrap_or(without_envelope)
}

/// Returns `MT-Redelivery-Count`, or `None` if it is zero, or if MassTransit has already given the retry a new ID.
fn redelivery_count(delivery: &Delivery, envelope_headers: &Value) -> Option<u64> {
    let read = |name| match header(delivery, name) {
        Some(text) => Some(text.to_owned()),
        None => envelope_headers.get(name).map(Value::to_string),
    };
    let text = read("MT-Redelivery-Count")?;
    let has_new_id = read("MT-OriginalMessageId").is_some();
    if has_new_id {
        return None;
    }
    // In the envelope, it can be a JSON number or a JSON string.
    let count = text.trim_matches('"').parse().ok()?;
    if count == 0 { None } else { Some(count) }
}

/// Returns the last value of the header `name`, if that value is text.
fn header<'a>(delivery: &'a Delivery, name: &'a str) -> Option<&'a str> {
    std::str::from_utf8(delivery.header(name).flatten().last()?).ok()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use crate::{Delivery, IdSource, Identify, Position};

    type Headers<'a> = &'a [(&'a str, &'a str)];

    fn id(identify: &Identify, position: Position, headers: Headers<'_>, payload: &'static str) -> String {
        let headers =
            headers.iter().map(|(name, value)| ((*name).into(), Some(Bytes::from(value.to_string()))));
        let delivery = Delivery::new(position, Some(payload.into())).with_headers(headers.collect());
        identify.identify(&delivery).unwrap().as_str().to_owned()
    }

    #[test]
    fn framework_retry_gets_a_new_id() {
        let task = ("task", "shop.charge");
        let count = "MT-Redelivery-Count";
        let envelope = ("content-type", "application/vnd.masstransit+json");
        let table: [(Headers<'_>, &str, &str); 11] = [
            (&[task, ("id", "a"), ("retries", "0")], "", "a"),
            (&[task, ("id", "a")], "", "a"),
            (&[task, ("id", "a"), ("retries", "2")], "", "a#retry-2"),
            // The first is not a Celery message. The second has an ID that Celery did not assign.
            (&[("id", "a"), ("retries", "2")], "", "a"),
            (&[task, ("id", "a"), ("retries", "2"), ("message-id", "own")], "", "own"),
            (&[("MessageId", "a"), (count, "0")], "", "a"),
            (&[("MessageId", "a"), (count, "1")], "", "a#retry-1"),
            (&[("message-id", "a"), (count, "1")], "", "a#retry-1"),
            (&[("MessageId", "b"), (count, "1"), ("MT-OriginalMessageId", "a")], "", "b"),
            (&[envelope], r#"{"messageId":"a","headers":{"MT-Redelivery-Count":3}}"#, "a#retry-3"),
            (&[envelope], r#"{"messageId":"a","headers":{}}"#, "a"),
        ];
        for (headers, payload, expected) in table {
            assert_eq!(
                id(&Identify::default(), Position::in_queue("q"), headers, payload),
                expected,
                "{headers:?}"
            );
        }
    }

    #[test]
    fn per_topic_separates_equal_ids_from_different_topics() {
        let identify = Identify::new([IdSource::header("nr"), IdSource::Position]).per_topic();
        let id_at = |position, nr: &str| id(&identify, position, &[("nr", nr)], "");
        let topic = |name| Position::in_log(name, 3, 7);
        assert_eq!(id_at(topic("orders"), "1"), "topic:6:orders:1");
        assert_eq!(id_at(Position::in_queue("orders"), "1"), "queue:6:orders:1");
        let long = "x".repeat(255);
        assert_ne!(id_at(topic("orders"), &long), id_at(topic("customers"), &long));
        assert_eq!(
            id(&identify, topic("orders"), &[], ""),
            "orders[3]@7",
            "a position already includes the topic"
        );
    }
}
