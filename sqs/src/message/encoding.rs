//! Fits any payload and headers into the limits of SQS, and restores them. A message within the limits is unchanged.
//!
//! A body must be non-empty XML text, so the attribute `einmal-encoding` marks any other payload. A message can have
//! ten attributes, with restricted, unique names and non-empty values. All other headers are packed into the attribute
//! `einmal-headers`, as a JSON list of pairs.

use std::collections::HashMap;

use aws_sdk_sqs::primitives::Blob;
use aws_sdk_sqs::types::MessageAttributeValue;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use einmal::__private::KeptOriginal;
use einmal::{Delivery, Header};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::header;

/// The limit for the body and attributes together. A queue can have a lower one.
pub(crate) const MAX_SIZE: usize = 1 << 20;
const MAX_ATTRIBUTES: usize = 10;
const ENCODING: &str = "einmal-encoding";
const PACKED: &str = "einmal-headers";
/// The body for an empty or missing payload.
const PLACEHOLDER: &str = "-";

type Attributes = HashMap<String, MessageAttributeValue>;

/// The data types of a received message's attributes, other than `String`. Its dead letter retains them.
pub(crate) struct DataTypes(HashMap<String, String>);

impl DataTypes {
    /// Converts a delivery's data types into their stored format, a JSON object.
    pub(crate) fn store(delivery: Delivery) -> Delivery {
        let types = delivery.original::<Self>().filter(|types| !types.0.is_empty());
        let stored = types.map(|types| KeptOriginal(json!(types.0).to_string().into()));
        stored.into_iter().fold(delivery, Delivery::with_original)
    }

    pub(crate) fn restore(delivery: Delivery) -> Delivery {
        let types = delivery.original().and_then(|KeptOriginal(json)| serde_json::from_slice(json).ok());
        types.map(Self).into_iter().fold(delivery, Delivery::with_original)
    }
}

pub(crate) struct Encoded {
    pub(crate) body: String,
    pub(crate) attributes: Attributes,
}

impl Encoded {
    pub(crate) fn size(&self) -> usize {
        let attributes = self.attributes.iter().map(|(name, value)| {
            let bytes = value.string_value().map(str::as_bytes).or(value.binary_value().map(Blob::as_ref));
            name.len() + value.data_type.len() + bytes.unwrap_or_default().len()
        });
        self.body.len() + attributes.sum::<usize>()
    }
}

/// Encodes a message. The first `headers` that SQS allows become attributes, and the rest are added to `packed`.
pub(crate) fn encode(
    payload: Option<&Bytes>,
    headers: Vec<Header>,
    mut packed: Vec<Header>,
    types: Option<&DataTypes>,
) -> Encoded {
    let (body, encoding) = match payload.map(|bytes| (bytes, allowed_text(bytes))) {
        None => (PLACEHOLDER.to_owned(), Some("none")),
        Some((_, Some(""))) => (PLACEHOLDER.to_owned(), Some("empty")),
        Some((_, Some(text))) => (text.to_owned(), None),
        Some((bytes, None)) => (BASE64_STANDARD.encode(bytes), Some("base64")),
    };
    let mut plain = Vec::from_iter(encoding.map(|encoding| header(ENCODING, encoding)));
    for (name, value) in headers {
        let is_allowed = plain.len() < MAX_ATTRIBUTES
            && is_allowed_name(&name)
            && value.as_ref().is_some_and(|value| !value.is_empty())
            && plain.iter().chain(&packed).all(|(other, _)| *other != name);
        if is_allowed { &mut plain } else { &mut packed }.push((name, value));
    }
    if !packed.is_empty() {
        let displaced = plain.split_off(plain.len().min(MAX_ATTRIBUTES - 1));
        // If a name has a character that SQS forbids, this becomes a binary attribute.
        plain.push(header(PACKED, displaced.iter().chain(&packed).map(pack).collect::<Value>().to_string()));
    }
    let attributes = plain.into_iter().filter_map(|(name, value)| {
        let data_type = types.and_then(|types| types.0.get(&*name));
        Some((name.to_string(), attribute(&value?, data_type.map(String::as_str))?))
    });
    Encoded { body, attributes: attributes.collect() }
}

/// Reverses [`encode`]. A malformed `einmal-encoding` or `einmal-headers` stays an ordinary header.
pub(super) fn decode(body: String, attributes: Attributes) -> (Option<Bytes>, Vec<Header>, DataTypes) {
    let body = Bytes::from(body);
    let mut decoded = None;
    let mut headers = Vec::new();
    let mut unpacked = Vec::new();
    let mut types = HashMap::new();
    for (name, MessageAttributeValue { string_value, binary_value, data_type, .. }) in attributes {
        let value =
            string_value.map(String::into_bytes).or(binary_value.map(Blob::into_inner)).unwrap_or_default();
        if name == ENCODING
            && let Some(payload) = decode_body(&body, &value)
        {
            decoded = Some(payload);
        } else if name == PACKED
            && let Some(list) = unpack(&value)
        {
            unpacked = list;
        } else {
            types
                .extend((data_type != "String" && is_allowed_name(&name)).then(|| (name.clone(), data_type)));
            headers.push(header(name, value));
        }
    }
    // The order of a hash map would differ between redeliveries.
    headers.sort();
    headers.extend(unpacked);
    (decoded.unwrap_or(Some(body)), headers, DataTypes(types))
}

fn decode_body(body: &Bytes, encoding: &[u8]) -> Option<Option<Bytes>> {
    match encoding {
        b"none" if body == PLACEHOLDER => Some(None),
        b"empty" if body == PLACEHOLDER => Some(Some(Bytes::new())),
        b"base64" => Some(Some(BASE64_STANDARD.decode(body).ok()?.into())),
        _ => None,
    }
}

fn attribute(value: &[u8], data_type: Option<&str>) -> Option<MessageAttributeValue> {
    let builder = MessageAttributeValue::builder();
    let builder =
        match allowed_text(value).filter(|_| data_type.is_none_or(|name| !name.starts_with("Binary"))) {
            Some(text) => builder.data_type(data_type.unwrap_or("String")).string_value(text),
            None => builder.data_type(data_type.unwrap_or("Binary")).binary_value(Blob::new(value)),
        };
    // This fails only without a data type.
    builder.build().ok()
}

fn pack((name, value): &Header) -> Value {
    let value = value.as_ref().map(|bytes| {
        allowed_text(bytes).map_or_else(|| json!({ "base64": BASE64_STANDARD.encode(bytes) }), Value::from)
    });
    json!([&**name, value])
}

fn unpack(json: &[u8]) -> Option<Vec<Header>> {
    let pairs: Vec<(String, Value)> = serde_json::from_slice(json).ok()?;
    let headers = pairs.into_iter().map(|(name, value)| match value {
        Value::Null => Some((name.into(), None)),
        Value::String(text) => Some(header(name, text)),
        binary => Some(header(name, BASE64_STANDARD.decode(binary.get("base64")?.as_str()?).ok()?)),
    });
    headers.collect()
}

fn allowed_text(bytes: &[u8]) -> Option<&str> {
    let is_allowed = |c| matches!(c, '\t' | '\n' | '\r' | ' '..='\u{FFFD}' | '\u{10000}'..);
    str::from_utf8(bytes).ok().filter(|text| text.chars().all(is_allowed))
}

fn is_allowed_name(name: &str) -> bool {
    let is_word = |part: &str| {
        !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let is_reserved = name
        .split_once('.')
        .is_some_and(|(first, _)| first.eq_ignore_ascii_case("aws") || first.eq_ignore_ascii_case("amazon"));
    name.len() <= 256 && name.split('.').all(is_word) && !is_reserved && ![ENCODING, PACKED].contains(&name)
}

/// Returns `id` if it is a valid group or deduplication ID, and otherwise its hash.
pub(crate) fn fifo_id(id: &[u8]) -> String {
    if (1..=128).contains(&id.len()) && id.iter().all(u8::is_ascii_graphic) {
        return String::from_utf8_lossy(id).into_owned();
    }
    format!("sha256:{}", BASE64_STANDARD.encode(Sha256::digest(id)))
}
