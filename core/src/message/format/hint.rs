//! Recognizes the formats that Einmal can decode, so that an error can name the line to add. This runs only after a
//! message has failed, and never changes how it is handled.

use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny};
use serde_json::value::RawValue;

use crate::message::delivery::Delivery;
use crate::message::payload;

const CLOUD_EVENTS: &str =
    "the message is in the structured mode of CloudEvents: add `.format(CloudEvents)` to the consumer";
const REGISTRY: &str =
    "for a schema registry, add `.format(registry)` to the consumer, where `registry` is a `SchemaRegistry`";
const DEBEZIUM: &str = "the message is a Debezium change event: add `.format(Debezium)` to the consumer";
const CONNECT: &str = "the message has Kafka Connect's envelope: add `.format(KafkaConnect)` to the consumer";
const S3: &str = "the message is an S3 notification: add `.format(S3Events)` to the consumer";
const ARRAY: &str = "if each element of the array is an event, add `.format(JsonArray)` to the consumer";
const CUSTOM: &str =
    "add `.format(format::from_fn(decode))` to the consumer, with a function that decodes it";

/// The members by which an envelope is recognized.
#[derive(Deserialize)]
struct Envelope<'a> {
    specversion: Option<IgnoredAny>,
    /// Kafka Connect writes `null` for a value without a schema.
    #[serde(default, rename = "schema", deserialize_with = "is_present")]
    has_schema: bool,
    #[serde(borrow)]
    payload: Option<&'a RawValue>,
    op: Option<IgnoredAny>,
    #[serde(borrow)]
    source: Option<&'a RawValue>,
    connector: Option<IgnoredAny>,
    #[serde(borrow, rename = "Records")]
    records: Option<&'a RawValue>,
    s3: Option<IgnoredAny>,
    #[serde(borrow, rename = "Event")]
    event: Option<&'a RawValue>,
}

impl<'a> Envelope<'a> {
    /// Reads the object at the start of `json`, and ignores what follows it.
    fn read(json: &'a [u8]) -> Option<Self> {
        // Serde would also read a struct from an array.
        json.trim_ascii_start().strip_prefix(b"{")?;
        Self::deserialize(&mut serde_json::Deserializer::from_slice(json)).ok()
    }

    fn first_element(json: &'a [u8]) -> Option<Self> {
        Self::read(json.trim_ascii_start().strip_prefix(b"[")?)
    }

    fn is_change(&self) -> bool {
        self.op.is_some() && Self::read(text(self.source)).is_some_and(|source| source.connector.is_some())
    }

    fn is_s3(&self) -> bool {
        text(self.event) == br#""s3:TestEvent""#
            || Self::first_element(text(self.records)).is_some_and(|record| record.s3.is_some())
    }
}

fn is_present<'de, D: Deserializer<'de>>(member: D) -> Result<bool, D::Error> {
    IgnoredAny::deserialize(member).map(|_| true)
}

fn text(member: Option<&RawValue>) -> &[u8] {
    member.map_or("", RawValue::get).as_bytes()
}

/// Returns advice that names the format of `delivery`, unless the consumer already has a format.
pub(crate) fn hint(delivery: &Delivery) -> Option<&'static str> {
    let bytes = payload::without_mark(delivery.json().filter(|_| !delivery.is_decoded())?);
    if let Some(encoding) = payload::detect_encoding(bytes) {
        return Some(if encoding == payload::REGISTRY_PREFIX { REGISTRY } else { CUSTOM });
    }
    if let Some(first) = Envelope::first_element(bytes) {
        return Some(if first.specversion.is_some() { CLOUD_EVENTS } else { ARRAY });
    }
    let envelope = Envelope::read(bytes)?;
    if envelope.specversion.is_some() {
        Some(CLOUD_EVENTS)
    } else if envelope.is_change() {
        Some(DEBEZIUM)
    } else if envelope.has_schema && envelope.payload.is_some() {
        let is_change = Envelope::read(text(envelope.payload)).is_some_and(|inner| inner.is_change());
        Some(if is_change { DEBEZIUM } else { CONNECT })
    } else {
        envelope.is_s3().then_some(S3)
    }
}

/// Appends to `error` the line that would decode `delivery`, if its format is known.
#[must_use]
pub fn with_hint(error: String, delivery: &Delivery) -> String {
    match hint(delivery) {
        Some(hint) => format!("{error}; {hint}"),
        None => error,
    }
}
