//! Normalizes the different ways in which producers and bridges encode the same ID or message.

use std::borrow::Cow;

use bytes::Bytes;
use uuid::Uuid;

use crate::connect::unquoted;
use crate::message::delivery::{Delivery, Header};
use crate::message::id::MessageId;
use crate::message::{cloud_event, payload};

/// Returns the normal form of `id`. See [`Identify::normalized`](super::Identify::normalized).
pub(super) fn normalize_id(id: &str) -> Cow<'_, str> {
    let id = serde_json::from_str::<String>(id).map_or(Cow::Borrowed(unquoted(id)), Cow::Owned);
    guid(&id).map_or(id, |guid| Cow::Owned(guid.to_string()))
}

/// Parses a GUID, which may be enclosed in braces or parentheses.
pub(super) fn guid(text: &str) -> Option<Uuid> {
    let inside = |open, close| text.strip_prefix(open)?.strip_suffix(close);
    Uuid::try_parse(inside('{', '}').or_else(|| inside('(', ')')).unwrap_or(text)).ok()
}

/// Returns a copy of `delivery` with [`normalize_id`] applied to each header value.
pub(super) fn normalize_headers(delivery: &Delivery) -> Delivery {
    let normalize = |value: &Bytes| Some(normalize_id(std::str::from_utf8(value).ok()?).into_owned().into());
    delivery.clone().with_headers(map_headers(delivery, normalize))
}

/// Returns a copy of `delivery` without a byte order mark in its payload and without AMQP 1.0 type tags in its
/// headers. If the payload is a CloudEvent that no header declares, the CloudEvents content type is added.
pub(crate) fn unwrapped(delivery: &Delivery) -> Delivery {
    let payload = delivery.payload().map(|bytes| bytes.slice_ref(payload::without_mark(bytes)));
    let mut headers = map_headers(delivery, |value| {
        MessageId::from_bytes(value).is_err().then(|| decode_amqp_value(value))?
    });
    let bare = delivery.clone().with_payload(payload).with_headers(headers.clone());
    if !cloud_event::is_undeclared(&bare) {
        return bare;
    }
    headers.retain(|(name, _)| !name.eq_ignore_ascii_case("content-type"));
    headers.push(("content-type".into(), Some(Bytes::from_static(b"application/cloudevents+json"))));
    bare.with_headers(headers)
}

fn map_headers(delivery: &Delivery, change: impl Fn(&Bytes) -> Option<Bytes>) -> Vec<Header> {
    let map_header =
        |(name, value): &Header| (name.clone(), value.as_ref().and_then(&change).or_else(|| value.clone()));
    delivery.headers().iter().map(map_header).collect()
}

/// Decodes an AMQP 1.0 value to text. Azure Event Hubs passes message properties to Kafka clients in this encoding.
fn decode_amqp_value(value: &Bytes) -> Option<Bytes> {
    let text = |len: u32, text: &[u8]| (u32::try_from(text.len()) == Ok(len)).then(|| value.slice_ref(text));
    let number: i128 = match *value.as_ref() {
        // Binary, string and symbol, with a length of one byte and then of four bytes.
        [0xa0 | 0xa1 | 0xa3, len, ref rest @ ..] => return text(len.into(), rest),
        [0xb0 | 0xb1 | 0xb3, a, b, c, d, ref rest @ ..] => {
            return text(u32::from_be_bytes([a, b, c, d]), rest);
        }
        // A UUID.
        [0x98, ref rest @ ..] => return Some(Uuid::from_slice(rest).ok()?.to_string().into()),
        // Unsigned and signed integers of one, four and eight bytes.
        [0x52 | 0x53, small] => small.into(),
        [0x54 | 0x55, small] => small.cast_signed().into(),
        [0x70, ref rest @ ..] => u32::from_be_bytes(rest.try_into().ok()?).into(),
        [0x71, ref rest @ ..] => i32::from_be_bytes(rest.try_into().ok()?).into(),
        [0x80, ref rest @ ..] => u64::from_be_bytes(rest.try_into().ok()?).into(),
        [0x81, ref rest @ ..] => i64::from_be_bytes(rest.try_into().ok()?).into(),
        _ => return None,
    };
    Some(number.to_string().into())
}
