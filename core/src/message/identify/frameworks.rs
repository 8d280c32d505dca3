//! Reads the message IDs of Debezium and MassTransit, including values that a converter has wrapped in JSON.

use std::borrow::Cow;

use serde::Deserialize;

use super::IdError;
use crate::message::cloud_event::media_type;
use crate::message::delivery::Delivery;
use crate::message::id::{InvalidId, MessageId};
use crate::message::payload;

/// Reads the ID from the header of Debezium's outbox router. Depending on Kafka Connect's header converter, the value
/// is plain text, a JSON string, or a JSON object with `schema` and `payload`.
pub(super) fn debezium(delivery: &Delivery, header: &str) -> Result<Option<MessageId>, IdError> {
    unique_header_id(delivery, header, |text| match text {
        // Converters write a missing value as `null`. All such messages would share that ID.
        "null" => Err(IdError::EMPTY),
        text if text.starts_with('{') && super::normalize::guid(text).is_none() => {
            schema_payload(text).map(Cow::Owned)
        }
        text => unquoted(text),
    })
}

/// Reads the header `MessageId`, or else `messageId` in the envelope.
pub(super) fn mass_transit(delivery: &Delivery) -> Result<Option<MessageId>, IdError> {
    #[derive(Deserialize)]
    struct Envelope {
        #[serde(rename = "messageId")]
        message_id: Option<String>,
    }
    if let Some(id) = unique_header_id(delivery, "MessageId", unquoted)? {
        return Ok(Some(id));
    }
    if !is_envelope(delivery) {
        return Ok(None);
    }
    let payload = delivery.payload().ok_or(IdError::Malformed("the envelope is missing"))?;
    let envelope: Envelope = payload::read_rejecting_bom(payload).map_err(|_| {
        IdError::Malformed("the envelope is not a JSON object with exactly one string `messageId`")
    })?;
    let id = envelope.message_id.ok_or(IdError::Malformed("the envelope has no `messageId`"))?;
    Ok(Some(MessageId::new(id)?))
}

/// Returns whether the content type declares the payload to be a MassTransit envelope.
pub(crate) fn is_envelope(delivery: &Delivery) -> bool {
    let mut types = delivery.header("content-type").flatten();
    types.any(|value| media_type(value).eq_ignore_ascii_case(b"application/vnd.masstransit+json"))
}

/// Returns the ID in the headers with this name, which must all agree. Headers without a value are ignored.
fn unique_header_id<'a>(
    delivery: &'a Delivery,
    header: &'a str,
    read: impl Fn(&'a str) -> Result<Cow<'a, str>, IdError>,
) -> Result<Option<MessageId>, IdError> {
    let mut found: Option<MessageId> = None;
    for value in delivery.header(header).flatten() {
        let text = std::str::from_utf8(value)
            .map_err(|error| InvalidId::NotUtf8 { what: "message id", at: error.valid_up_to() })?;
        let id = MessageId::new(read(text)?)?;
        if found.as_ref().is_some_and(|before| *before != id) {
            return Err(IdError::Ambiguous);
        }
        found = Some(id);
    }
    Ok(found)
}

fn unquoted(text: &str) -> Result<Cow<'_, str>, IdError> {
    if !text.starts_with('"') {
        return Ok(Cow::Borrowed(text));
    }
    let text = serde_json::from_str(text)
        .map_err(|_| IdError::Malformed("the value starts with a quote but is not a valid JSON string"))?;
    Ok(Cow::Owned(text))
}

fn schema_payload(text: &str) -> Result<String, IdError> {
    #[derive(Deserialize)]
    struct SchemaEnvelope {
        payload: Option<Payload>,
    }
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Payload {
        Text(String),
        Number(i64),
    }
    let value: SchemaEnvelope = serde_json::from_str(text).map_err(|_| {
        IdError::Malformed(
            "the value starts with `{` but is not a JSON object with a string or integer `payload`",
        )
    })?;
    match value.payload {
        Some(Payload::Text(text)) => Ok(text),
        Some(Payload::Number(number)) => Ok(number.to_string()),
        None => Err(IdError::EMPTY),
    }
}
