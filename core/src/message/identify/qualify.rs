//! Appends a retry count to an ID, or prefixes it with its topic. This distinguishes operations for which a producer
//! uses the same ID.

use serde_json::Value;
use sha2::{Digest, Sha256};

use super::IdSource;
use super::frameworks::is_envelope;
use super::payload_reader::PayloadReader;
use crate::dead_letter::hex;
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
            celery_retry_count(&id, delivery)
                .or_else(|| is_property.then(|| mass_transit_retry_count(delivery, reader))?)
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
    hash_if_too_long(&format!("{kind}:{}:{}:{}", position.source().len(), position.source(), id.as_str()))
}

/// Derives the ID of the event at `index` from the ID of its message.
pub(super) fn with_event_index(id: &MessageId, index: u32) -> Result<MessageId, InvalidId> {
    hash_if_too_long(&format!("{}#{index}", id.as_str()))
}

pub(super) fn hash_if_too_long(id: &str) -> Result<MessageId, InvalidId> {
    if id.len() <= MAX_LEN {
        MessageId::new(id)
    } else {
        MessageId::new(format!("sha256:{}", hex(&Sha256::digest(id))))
    }
}

fn celery_retry_count(id: &MessageId, delivery: &Delivery) -> Option<u64> {
    header(delivery, "task")?;
    header(delivery, "id").filter(|task| *task == id.as_str())?;
    header(delivery, "retries")?.parse().ok()
}

/// Returns MassTransit's redelivery count, or `None` if MassTransit has already given the retry a new ID
/// (`MT-OriginalMessageId` is set).
fn mass_transit_retry_count(delivery: &Delivery, reader: &mut PayloadReader) -> Option<u64> {
    #[derive(serde::Deserialize)]
    struct Envelope {
        #[serde(default)]
        headers: Value,
    }
    let count = |envelope_headers: &Value| {
        let read = |name| {
            header(delivery, name)
                .map(str::to_owned)
                .or_else(|| Some(envelope_headers.get(name)?.to_string()))
        };
        let count = read("MT-Redelivery-Count").filter(|_| read("MT-OriginalMessageId").is_none())?;
        count.trim_matches('"').parse().ok().filter(|count| *count != 0)
    };
    let count_from_headers = count(&Value::Null);
    // The envelope matters only if it changes the count. Otherwise, skipping the payload needs no warning.
    let differing_envelope_count =
        |envelope: Envelope| Some(count(&envelope.headers)).filter(|count| *count != count_from_headers);
    is_envelope(delivery)
        .then(|| reader.find(delivery, differing_envelope_count))
        .flatten()
        .unwrap_or(count_from_headers)
}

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
