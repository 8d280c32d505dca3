//! Parses CloudEvents, in binary or structured content mode, for the Kafka, HTTP and AMQP protocol bindings. It
//! detects the content mode, and reads the attributes that an event's ID and fingerprint need.
//!
//! This follows version 1.0 of the specification. The attributes that are read here are the same in earlier versions.

mod digest;
mod http;

use std::borrow::Cow;

use bytes::Bytes;
use serde::Deserialize;

pub(crate) use self::digest::{decode_base64, fingerprint, is_json};
use crate::message::delivery::Delivery;
use crate::message::identify::IdError;
use crate::message::payload;

/// The header name prefix and the value encoding of each protocol binding.
const HEADER_PREFIXES: [(&str, ValueEncoding); 4] = [
    // Kafka.
    ("ce_", ValueEncoding::Plain),
    // HTTP.
    ("ce-", ValueEncoding::Http),
    // AMQP 1.0, with its old and its new prefix. RabbitMQ also exposes these as AMQP 0-9-1 headers.
    ("cloudEvents:", ValueEncoding::Plain),
    ("cloudEvents_", ValueEncoding::Plain),
];

#[derive(Clone, Copy)]
enum ValueEncoding {
    Plain,
    Http,
}

/// The content mode of an event, which determines where its attributes are.
pub(crate) enum ContentMode<'a> {
    /// The attributes are in headers.
    Binary(Binary<'a>),
    /// The attributes are in the JSON payload.
    Structured(&'a [u8]),
}

/// The required attributes of a binary-mode event. A message that has any of them is treated as an event.
#[derive(Default)]
pub(crate) struct Binary<'a> {
    pub(crate) id: Option<Cow<'a, str>>,
    pub(crate) source: Option<Cow<'a, str>>,
    pub(crate) event_type: Option<Cow<'a, str>>,
    specversion: Option<Cow<'a, str>>,
}

/// The two attributes that together identify an event, as the producer wrote them.
pub(crate) struct Identity<'a> {
    pub(crate) source: Cow<'a, str>,
    pub(crate) id: Cow<'a, str>,
}

/// Returns the identity of the event in `delivery`, or `None` if the delivery is not a CloudEvent.
pub(crate) fn identity(delivery: &Delivery) -> Result<Option<Identity<'_>>, IdError> {
    /// Deserialization fails if either member appears twice.
    #[derive(Deserialize)]
    struct IdAttributes {
        id: Option<String>,
        source: Option<String>,
    }
    let (source, id) = match content_mode(delivery)? {
        None => return Ok(None),
        Some(ContentMode::Binary(event)) => (event.source, event.id),
        Some(ContentMode::Structured(payload)) => {
            let attributes: IdAttributes = payload::read_rejecting_bom(payload).map_err(|_| {
                IdError::Malformed(
                    "the event is not a JSON object with exactly one `id` and one `source`, both strings",
                )
            })?;
            (attributes.source.map(Cow::Owned), attributes.id.map(Cow::Owned))
        }
    };
    match (source, id) {
        (Some(source), Some(id)) => Ok(Some(Identity { source, id })),
        (_, None) => Err(IdError::Malformed("the event has no `id`")),
        (None, _) => Err(IdError::Malformed("the event has an `id` but no `source`; both are required")),
    }
}

/// Returns whether the content type declares the payload to be a structured-mode event.
pub(crate) fn is_structured(delivery: &Delivery) -> bool {
    matches!(content_mode(delivery), Ok(Some(ContentMode::Structured(_))))
}

/// Returns whether the payload is an event (it has a `specversion`) although no header declares it as one.
pub(crate) fn is_undeclared(delivery: &Delivery) -> bool {
    let is_event = |payload: &Bytes| {
        payload::read_rejecting_bom(payload)
            .is_ok_and(|event: serde_json::Value| event.get("specversion").is_some())
    };
    matches!(content_mode(delivery), Ok(None)) && delivery.payload().is_some_and(is_event)
}

/// Returns whether the payload is a batch. Without a header that declares a mode, any array of events is one.
pub(crate) fn is_batch(delivery: &Delivery) -> bool {
    #[derive(Deserialize)]
    struct Event {
        #[serde(rename = "specversion")]
        _version: serde::de::IgnoredAny,
    }
    let is_array_of_events = |body: &Bytes| {
        let start = payload::without_mark(body).iter().filter(|byte| !byte.is_ascii_whitespace()).take(2);
        start.eq(b"[{") && payload::read::<Vec<Event>>(body).is_ok()
    };
    let mut types = delivery.header("content-type").flatten();
    types.any(|value| Format::from_media_type(media_type(value)) == Some(Format::Batch))
        || (delivery.payload().is_some_and(is_array_of_events) && matches!(content_mode(delivery), Ok(None)))
}

/// Returns the content mode of the event in `delivery`, or `None` if the delivery is not a CloudEvent.
pub(crate) fn content_mode(delivery: &Delivery) -> Result<Option<ContentMode<'_>>, IdError> {
    let mut formats =
        delivery.header("content-type").flatten().map(|value| Format::from_media_type(media_type(value)));
    let format = formats.next().flatten();
    if formats.any(|other| other != format) {
        return Err(IdError::Ambiguous);
    }
    match (format, delivery.payload()) {
        (Some(Format::Json), Some(payload)) => Ok(Some(ContentMode::Structured(payload))),
        (Some(Format::Json), None) => {
            Err(IdError::Malformed("the content type declares a structured event, but there is no payload"))
        }
        (Some(Format::Batch), _) => Err(IdError::Malformed(
            "the message is a batch of events; add `.format(CloudEvents)` to the consumer",
        )),
        (Some(Format::Other), _) => {
            Err(IdError::Malformed("the event is in an unsupported format; use JSON or binary mode"))
        }
        (None, _) => read_binary_attributes(delivery),
    }
}

/// The event format that a structured-mode content type declares.
#[derive(PartialEq, Eq)]
enum Format {
    Json,
    Batch,
    Other,
}

impl Format {
    fn from_media_type(media_type: &[u8]) -> Option<Self> {
        let starts_with =
            |name: &[u8]| media_type.get(..name.len()).is_some_and(|start| start.eq_ignore_ascii_case(name));
        match () {
            () if media_type.eq_ignore_ascii_case(b"application/cloudevents+json") => Some(Self::Json),
            () if starts_with(b"application/cloudevents-batch") => Some(Self::Batch),
            () if starts_with(b"application/cloudevents") => Some(Self::Other),
            () => None,
        }
    }
}

/// Returns a content type without its parameters.
pub(crate) fn media_type(content_type: &[u8]) -> &[u8] {
    content_type.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii()
}

fn read_binary_attributes(delivery: &Delivery) -> Result<Option<ContentMode<'_>>, IdError> {
    let mut event = Binary::default();
    let mut has_attribute = false;
    for (name, value) in delivery.headers() {
        let Some((attribute, encoding)) = attribute(name) else { continue };
        let slot = match attribute.to_ascii_lowercase().as_str() {
            "id" => &mut event.id,
            "source" => &mut event.source,
            "type" => &mut event.event_type,
            "specversion" => &mut event.specversion,
            _ => continue,
        };
        let value = decode_attribute_value(value.as_ref(), encoding)?;
        match slot {
            Some(before) if *before != value => return Err(IdError::Ambiguous),
            slot => *slot = Some(value),
        }
        has_attribute = true;
    }
    Ok(has_attribute.then_some(ContentMode::Binary(event)))
}

/// Returns the attribute name in a header name, and the encoding of its value. Returns `None` for any other header.
fn attribute(header: &str) -> Option<(&str, ValueEncoding)> {
    HEADER_PREFIXES.iter().find_map(|(prefix, encoding)| {
        let (start, rest) = header.split_at_checked(prefix.len())?;
        start.eq_ignore_ascii_case(prefix).then_some((rest, *encoding))
    })
}

fn decode_attribute_value(value: Option<&Bytes>, encoding: ValueEncoding) -> Result<Cow<'_, str>, IdError> {
    let value = value.ok_or(IdError::Malformed("an attribute of the event has no value"))?;
    let text = std::str::from_utf8(value)
        .map_err(|_| IdError::Malformed("an attribute of the event is not UTF-8"))?;
    match encoding {
        ValueEncoding::Plain => Ok(Cow::Borrowed(text)),
        ValueEncoding::Http => http::decode(text),
    }
}
