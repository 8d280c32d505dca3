//! The [`CloudEvents`] format, which extracts an event's data in every content mode.

use async_trait::async_trait;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use super::{Decoded, Event, Format, MAX_EVENTS, split_array};
use crate::message::cloud_event::{self, ContentMode, Identity, decode_base64, is_json};
use crate::message::delivery::Delivery;
use crate::message::identify::{IdError, Undecoded, event_id, unwrapped};
use crate::message::payload;

/// [CloudEvents](https://cloudevents.io) in binary, structured or batched mode. The handler gets the event's data.
///
/// The ID consists of `source` and `id`. Only `type` and the data are compared, so an event is a duplicate if it is
/// sent again in another mode or with another `time`. A message that is not a CloudEvent is passed on unchanged.
///
/// Prefer this ID to `id_at("/id")`, which reads the envelope in structured mode, and the data in the other modes.
///
/// ```
/// use einmal::{Scope, Settings, format::CloudEvents};
///
/// let settings = Settings::new(Scope::new("billing")?).format(CloudEvents);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct CloudEvents;

#[async_trait]
impl Format for CloudEvents {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        match delivery.payload() {
            Some(body) if cloud_event::is_batch(delivery) => batch(body).map(Decoded::Many),
            _ => single(delivery).map(Decoded::One).map_err(Undecoded::Unreadable),
        }
    }
}

fn single(delivery: &Delivery) -> Result<Event, String> {
    // Python's SDK sends a structured event to Kafka with the content type of its data.
    let data_type = delivery.header("content-type").flatten().next().map(Bytes::as_ref);
    let declared = unwrapped(delivery);
    match cloud_event::content_mode(&declared) {
        Ok(Some(ContentMode::Structured(json))) => structured(json, data_type),
        Ok(Some(ContentMode::Binary(attributes))) => {
            let event = match delivery.payload() {
                Some(data) => from_data(data.clone(), data_type),
                None => Event::tombstone().compared_by(Bytes::new()),
            };
            let identity = attributes.source.zip(attributes.id).map(|(source, id)| Identity { source, id });
            Ok(with_attributes(event, identity, attributes.event_type.map(String::from)))
        }
        Ok(None) => Ok(delivery.json().cloned().map_or_else(Event::tombstone, Event::new)),
        Err(IdError::Malformed(problem)) => Err(problem.to_owned()),
        Err(_) => Err("a header of the CloudEvent is given more than once, with different values".to_owned()),
    }
}

fn batch(body: &Bytes) -> Result<Vec<Event>, Undecoded> {
    let read = |json: &Bytes| match structured(json, None)? {
        event if event.id().is_some() => Ok(event),
        _ => Err("it lacks a valid `id` or `source`".to_owned()),
    };
    let members = split_array(body, "", MAX_EVENTS)?;
    let events = members.iter().enumerate().map(|(index, json)| {
        read(json)
            .map_err(|problem| format!("the CloudEvent at index {index} of the batch is invalid: {problem}"))
    });
    events.collect::<Result<_, _>>().map_err(Undecoded::Unreadable)
}

fn structured(json: &[u8], default_data_type: Option<&[u8]>) -> Result<Event, String> {
    #[derive(Deserialize)]
    struct Envelope {
        id: Option<String>,
        source: Option<String>,
        r#type: Option<String>,
        datacontenttype: Option<String>,
        /// Stays text, so that numbers keep all their digits.
        data: Option<Box<RawValue>>,
        data_base64: Option<String>,
    }
    let envelope: Envelope = payload::json(Some(json))?;
    let data_type = envelope.datacontenttype.as_deref().map(str::as_bytes).or(default_data_type);
    let data = match (envelope.data, envelope.data_base64) {
        (None, None) => Bytes::new(),
        (None, Some(text)) => decode_base64(&text).ok_or("its `data_base64` is not valid base64")?.into(),
        (Some(data), None) => match string_content(data.get().as_bytes()) {
            Some(text) if !is_json(data_type) => text.into(),
            _ => String::from(Box::<str>::from(data)).into(),
        },
        (Some(_), Some(_)) => return Err("it has both `data` and `data_base64`".to_owned()),
    };
    let identity = envelope
        .source
        .zip(envelope.id)
        .map(|(source, id)| Identity { source: source.into(), id: id.into() });
    Ok(with_attributes(from_data(data, data_type), identity, envelope.r#type))
}

/// SDKs quote a string in one mode and not in the other, even if it is JSON that the application has serialized. They
/// also write missing data as `null`. Neither may turn a duplicate into a conflict.
fn from_data(data: Bytes, data_type: Option<&[u8]>) -> Event {
    let is_document =
        |text: &str| text.starts_with(['{', '[']) && payload::read::<IgnoredAny>(text.as_bytes()).is_ok();
    match string_content(&data) {
        Some(text) if is_json(data_type) && is_document(&text) => Event::new(text),
        Some(text) => Event::new(data).compared_by(text),
        None if data == "null" => Event::new(data).compared_by(Bytes::new()),
        None => Event::new(data),
    }
}

fn string_content(json: &[u8]) -> Option<String> {
    json.starts_with(b"\"").then(|| payload::read(json).ok())?
}

/// An invalid identity is no error here, because the consumer may have its own ID source.
fn with_attributes(mut event: Event, identity: Option<Identity<'_>>, event_type: Option<String>) -> Event {
    if let Some(id) = identity.and_then(|identity| event_id(&identity).ok()) {
        event = event.with_id(id.as_str());
    }
    event_type.into_iter().fold(event, Event::with_type)
}
