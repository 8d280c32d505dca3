//! Converts an SQS message into a [`Delivery`].

pub(crate) mod encoding;
mod envelope;

use std::sync::Arc;

use aws_sdk_sqs::types::{Message, MessageSystemAttributeName as System};
use bytes::Bytes;
use einmal::relay::Outgoing;
use einmal::{Delivery, Header, IdSource, Identify, NoId, Position, Timestamp};

pub(crate) const MESSAGE_ID: &str = "sqs-message-id";
pub(crate) const DEDUPLICATION_ID: &str = "sqs-deduplication-id";
pub(crate) const SOURCE_ARN: &str = "sqs-dead-letter-source-arn";
pub(crate) const TRACE_HEADER: &str = "sqs-trace-header";
const LETTER_ID: &str = "einmal-letter-id";
/// Retains the message group of a dead letter, whose queue may have no groups.
pub(crate) const KEY: &str = "einmal-key";

/// Uses the `MessageId` that SQS assigns. **This detects only redeliveries.** A message gets a new `MessageId` when
/// its producer sends it again, and when SQS redrives it from a dead-letter queue.
///
/// ```
/// let identify = einmal::Identify::new([einmal_sqs::sqs_message_id()]);
/// ```
#[must_use]
pub fn sqs_message_id() -> IdSource {
    IdSource::header(MESSAGE_ID)
}

/// Uses the message group and the `MessageDeduplicationId` of a FIFO message.
///
/// **The producer must never reuse a deduplication ID.** SQS forgets one after five minutes, but Einmal remembers it
/// for the whole retention. With content-based deduplication, an equal body in the same group is therefore a duplicate
/// for that long.
///
/// ```
/// let identify = einmal::Identify::new([einmal_sqs::sqs_deduplication_id()]);
/// ```
///
/// SQS replaces the deduplication ID when it moves a message to a dead-letter queue.
#[must_use]
pub fn sqs_deduplication_id() -> IdSource {
    IdSource::custom(|delivery| {
        let id = header_text(delivery, DEDUPLICATION_ID)?;
        // In high-throughput mode, a deduplication ID is unique only within its group.
        let group = String::from_utf8_lossy(delivery.key().map_or(&[], |key| key));
        Some(encoding::fifo_id(format!("sqs:{}:{group}:{id}", group.len()).as_bytes()))
    })
}

/// Converts a message as a worker does, for your own receive loop. Receive it with all message and system attributes.
///
/// Message attributes become headers, and the message group becomes the key. The headers `sqs-message-id`,
/// `sqs-deduplication-id` and `sqs-trace-header` have the `MessageId`, the `MessageDeduplicationId` and the
/// X-Ray header.
///
/// The payload of an SNS notification is its `Message`, and that of an EventBridge event is its `detail`. The
/// envelope's other members become the headers `sns-…` and `eventbridge-…`. If [`Identify::default`] finds no ID in
/// the content, the envelope's ID is added as the header `message-id`.
///
/// ```
/// use einmal_sqs::aws_sdk_sqs::types::Message;
///
/// let body = r#"{"Type": "Notification", "TopicArn": "arn:…", "MessageId": "n-1", "Message": "hello"}"#;
/// let delivery = einmal_sqs::delivery_from(Message::builder().body(body).build(), "orders");
/// assert_eq!(delivery.payload().unwrap(), "hello");
/// assert_eq!(einmal::Identify::default().identify(&delivery).unwrap().as_str(), "n-1");
/// ```
#[must_use]
pub fn delivery_from(message: Message, queue: &str) -> Delivery {
    to_delivery(message, queue.into(), true)
}

pub(crate) fn to_delivery(message: Message, queue: Arc<str>, unwrap_envelopes: bool) -> Delivery {
    let mut system = message.attributes.unwrap_or_default();
    let (mut payload, mut headers, types) =
        encoding::decode(message.body.unwrap_or_default(), message.message_attributes.unwrap_or_default());
    let mut key = system.remove(&System::MessageGroupId).map(Bytes::from);
    let mut envelope_id = None;
    if headers.iter().any(|(name, _)| &**name == LETTER_ID) {
        // A dead letter already has the form in which the handler saw it, with the original `MessageId`.
        key = headers.iter().find(|(name, _)| &**name == KEY).map_or(key, |(_, value)| value.clone());
    } else {
        if let Some(payload) = payload.as_mut().filter(|_| unwrap_envelopes) {
            envelope_id = envelope::unwrap(payload, &mut headers);
        }
        // A producer may have copied these headers from another message.
        headers.retain(|(name, _)| {
            ![MESSAGE_ID, DEDUPLICATION_ID].iter().any(|own| name.eq_ignore_ascii_case(own))
        });
        let added = [
            (MESSAGE_ID, message.message_id),
            (DEDUPLICATION_ID, system.remove(&System::MessageDeduplicationId)),
            (SOURCE_ARN, system.remove(&System::DeadLetterQueueSourceArn)),
            (TRACE_HEADER, system.remove(&System::AwsTraceHeader)),
        ];
        headers.extend(added.into_iter().filter_map(|(name, value)| Some(header(name, value?))));
    }
    let count = system.get(&System::ApproximateReceiveCount).and_then(|count| count.parse().ok());
    let sent_at =
        system.get(&System::SentTimestamp).and_then(|millis| millis.parse::<u64>().ok()?.checked_mul(1000));
    let delivery = Delivery::new(Position::in_queue(queue), payload)
        .with_key(key)
        .with_headers(headers)
        .with_attempt_hint(count)
        .with_redelivered(count != Some(1))
        .with_sent_at(sent_at.map(Timestamp::from_micros))
        .with_original(types);
    match envelope_id {
        Some(id) if lacks_id(&delivery) => {
            let headers = [delivery.headers(), &[header(Outgoing::ID_HEADER, id)]].concat();
            delivery.with_headers(headers)
        }
        _ => delivery,
    }
}

/// The producer's own ID takes precedence over the envelope's, because it also covers the producer's retries.
fn lacks_id(delivery: &Delivery) -> bool {
    matches!(Identify::default().identify(delivery), Err(NoId::Missing { .. } | NoId::Unreadable { .. }))
}

pub(crate) fn header(name: impl Into<Arc<str>>, value: impl Into<Bytes>) -> Header {
    (name.into(), Some(value.into()))
}

pub(crate) fn header_text<'a>(delivery: &'a Delivery, name: &'a str) -> Option<&'a str> {
    str::from_utf8(delivery.header(name).last()??).ok()
}
