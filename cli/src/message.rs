//! Shows the key, headers and payload of a message, as text or as JSON.

use anyhow::Result;
use einmal::Delivery;
use serde::Serialize;

use crate::output::outln;
use crate::text::{sanitize, sanitize_with_limit};

/// The number of bytes that text output shows of a payload or a cause. JSON output has all of them.
const MAX_BYTES_SHOWN: usize = 4_096;

/// Prints a labelled value unless it is empty.
pub(crate) fn field(name: &str, value: impl AsRef<[u8]>) -> Result<()> {
    if !value.as_ref().is_empty() {
        outln!("  {name:<17}{}", sanitize_with_limit(value.as_ref(), MAX_BYTES_SHOWN));
    }
    Ok(())
}

pub(crate) fn print(delivery: &Delivery) -> Result<()> {
    field("key", delivery.key().map(sanitize).unwrap_or_default())?;
    for (name, value) in delivery.headers() {
        let value = value.as_ref().map(|value| format!("={}", sanitize(value))).unwrap_or_default();
        field("header", sanitize(&**name) + &value)?;
    }
    match delivery.payload() {
        None => field("payload", "(none)"),
        Some(payload) if payload.is_empty() => field("payload", "(empty)"),
        Some(payload) => field("payload", payload),
    }
}

#[derive(Serialize)]
pub(crate) struct MessageJson<'a> {
    message_key: Option<Content<'a>>,
    headers: Vec<(&'a str, Option<Content<'a>>)>,
    payload: Option<Content<'a>>,
}

impl<'a> MessageJson<'a> {
    /// `delivery` is `None` if the message can't be read.
    pub(crate) fn new(delivery: Option<&'a Delivery>) -> Self {
        let headers = delivery.into_iter().flat_map(Delivery::headers);
        Self {
            message_key: delivery.and_then(Delivery::key).map(Content::new),
            headers: headers.map(|(name, value)| (&**name, value.as_ref().map(Content::new))).collect(),
            payload: delivery.and_then(Delivery::payload).map(Content::new),
        }
    }
}

/// Bytes, serialized as `{"text": …}` if they are valid UTF-8, and as `{"hex": …}` otherwise.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Content<'a> {
    Text(&'a str),
    Hex(String),
}

impl<'a> Content<'a> {
    fn new(bytes: &'a impl AsRef<[u8]>) -> Self {
        match str::from_utf8(bytes.as_ref()) {
            Ok(text) => Self::Text(text),
            Err(_) => Self::Hex(hex::encode(bytes)),
        }
    }
}
