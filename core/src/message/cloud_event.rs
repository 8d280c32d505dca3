//! A delivery that is a CloudEvent, in either content mode and under the names of every binding.
//!
//! Version 1.0 of the specification; what is read here is the same in earlier ones.

mod digest;
mod http;

use std::borrow::Cow;

use bytes::Bytes;
use serde::Deserialize;

pub(crate) use self::digest::fingerprint;
use crate::message::delivery::Delivery;
use crate::message::identify::IdError;
use crate::message::payload;

/// How the name of an attribute's header begins, and how its value is written.
const PREFIXES: [(&str, ValueEncoding); 4] = [
    // Kafka.
    ("ce_", ValueEncoding::Plain),
    // HTTP.
    ("ce-", ValueEncoding::Http),
    // AMQP 1.0, in its older and its newer form, which RabbitMQ also shows in the headers of 0-9-1.
    ("cloudEvents:", ValueEncoding::Plain),
    ("cloudEvents_", ValueEncoding::Plain),
];

#[derive(Clone, Copy)]
enum ValueEncoding {
    Plain,
    Http,
}

/// Where the attributes of an event are.
enum ContentMode<'a> {
    /// In headers.
    Binary(Binary<'a>),
    /// In the payload, which is JSON.
    Structured(&'a [u8]),
}

/// The attributes that are looked at. Each is required of an event, so that one of them tells that the message
/// is one.
#[derive(Default)]
struct Binary<'a> {
    id: Option<Cow<'a, str>>,
    source: Option<Cow<'a, str>>,
    kind: Option<Cow<'a, str>>,
    specversion: Option<Cow<'a, str>>,
}

/// What identifies an event, both parts as their producer wrote them.
pub(crate) struct Identity<'a> {
    pub(crate) source: Cow<'a, str>,
    pub(crate) id: Cow<'a, str>,
}

/// What identifies the event that `delivery` is; `None` when it is none.
pub(crate) fn identity(delivery: &Delivery) -> Result<Option<Identity<'_>>, IdError> {
    /// Members that are given twice are an error of serde's.
    #[derive(Deserialize)]
    struct IdAttributes {
        id: Option<String>,
        source: Option<String>,
    }
    let (source, id) = match mode(delivery)? {
        None => return Ok(None),
        Some(ContentMode::Binary(event)) => (event.source, event.id),
        Some(ContentMode::Structured(payload)) => {
            let attributes: IdAttributes = payload::read_as_released(payload).map_err(|_| {
                IdError::Malformed("it is no JSON object with one `id` and one `source`, both texts")
            })?;
            (attributes.source.map(Cow::Owned), attributes.id.map(Cow::Owned))
        }
    };
    match (source, id) {
        (Some(source), Some(id)) => Ok(Some(Identity { source, id })),
        (_, None) => Err(IdError::Malformed("the event has no `id`")),
        (None, _) => Err(IdError::Malformed("the event has an `id` and no `source`, and only both identify it")),
    }
}

/// Whether its content type says that its payload is an event.
pub(crate) fn is_structured(delivery: &Delivery) -> bool {
    matches!(mode(delivery), Ok(Some(ContentMode::Structured(_))))
}

/// Whether its payload is an event, and no header says that it is one.
pub(crate) fn is_undeclared(delivery: &Delivery) -> bool {
    let is_event = |payload: &Bytes| {
        payload::read_as_released(payload)
            .is_ok_and(|event: serde_json::Value| event.get("specversion").is_some())
    };
    matches!(mode(delivery), Ok(None)) && delivery.payload().is_some_and(is_event)
}

fn mode(delivery: &Delivery) -> Result<Option<ContentMode<'_>>, IdError> {
    let mut formats = delivery.header("content-type").flatten().map(|value| Format::from_media_type(media_type(value)));
    let format = formats.next().flatten();
    if formats.has_attribute(|other| other != format) {
        return Err(IdError::Ambiguous);
    }
    match (format, delivery.payload()) {
        (Some(Format::Json), Some(payload)) => Ok(Some(ContentMode::Structured(payload))),
        (Some(Format::Json), None) => {
            Err(IdError::Malformed("the event should be in the payload, and there is none"))
        }
        (Some(Format::Batch), _) => {
            Err(IdError::Malformed("it is a batch of events, which has no one id: they must be sent one by one"))
        }
        (Some(Format::Other), _) => {
            Err(IdError::Malformed("the event is in a format that is not read; only JSON and binary mode are"))
        }
        (None, _) => binary(delivery),
    }
}

/// A format of whole events, as the content type names it.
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

/// A content type without its parameters.
pub(crate) fn media_type(content_type: &[u8]) -> &[u8] {
    content_type.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii()
}

fn binary(delivery: &Delivery) -> Result<Option<ContentMode<'_>>, IdError> {
    let (mut event, mut has_attribute) = (Binary::default(), false);
    for (name, value) in delivery.headers() {
        let Some((attribute, encoding)) = attribute(name) else { continue };
        let slot = match attribute.to_ascii_lowercase().as_str() {
            "id" => &mut event.id,
            "source" => &mut event.source,
            "type" => &mut event.kind,
            "specversion" => &mut event.specversion,
            _ => continue,
        };
        let value = read(value.as_ref(), encoding)?;
        match slot {
            Some(before) if *before != value => return Err(IdError::Ambiguous),
            slot => *slot = Some(value),
        }
        has_attribute = true;
    }
    Ok(has_attribute.then_some(ContentMode::Binary(event)))
}

fn attribute(header: &str) -> Option<(&str, ValueEncoding)> {
    PREFIXES.iter().find_map(|(prefix, encoding)| {
        let (start, rest) = header.split_at_checked(prefix.len())?;
        start.eq_ignore_ascii_case(prefix).then_some((rest, *encoding))
    })
}

fn read(value: Option<&Bytes>, encoding: ValueEncoding) -> Result<Cow<'_, str>, IdError> {
    let value = value.ok_or(IdError::Malformed("an attribute of the event has no value"))?;
    let text =
        std::str::from_utf8(value).map_err(|_| IdError::Malformed("an attribute of the event is not UTF-8"))?;
    match encoding {
        ValueEncoding::Plain => Ok(Cow::Borrowed(text)),
        ValueEncoding::Http => http::decode(text),
    }
}
