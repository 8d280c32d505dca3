//! Computes a CloudEvent's fingerprint from its type and data, so that it is independent of content mode and protocol
//! binding.

use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use base64::{Engine, alphabet};
use serde::Deserialize;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::{ContentMode, content_mode, media_type};
use crate::message::delivery::Delivery;
use crate::message::fingerprint::Canonicalizer;

enum EventData {
    Nothing,
    Json(Vec<u8>),
    Bytes(Vec<u8>),
}

/// Returns a digest of the event's type and data, or `None` if `delivery` is not a readable CloudEvent.
pub(crate) fn fingerprint(delivery: &Delivery, canonicalizer: &Canonicalizer) -> Option<[u8; 32]> {
    let (event_type, data) = match content_mode(delivery).ok()?? {
        ContentMode::Binary(event) => {
            let content_type = delivery.header("content-type").flatten().next();
            let data = match delivery.payload() {
                // Bindings that have no null payload use an empty payload for "no data".
                Some(payload) if !payload.is_empty() => {
                    data_from_bytes(payload, content_type.map(AsRef::as_ref), canonicalizer)
                }
                _ => EventData::Nothing,
            };
            (event.event_type.map(String::from), data)
        }
        ContentMode::Structured(payload) => structured_type_and_data(payload, canonicalizer)?,
    };
    let event_type = event_type.unwrap_or_default();
    let len = u64::try_from(event_type.len()).unwrap_or(u64::MAX).to_be_bytes();
    let hash = Sha256::new().chain_update(len).chain_update(event_type);
    // The first byte distinguishes the three kinds of data.
    let hash = match data {
        EventData::Nothing => hash.chain_update([0]),
        EventData::Json(canonical) => hash.chain_update([1]).chain_update(canonical),
        EventData::Bytes(bytes) => hash.chain_update([2]).chain_update(bytes),
    };
    Some(hash.finalize().into())
}

fn structured_type_and_data(
    payload: &[u8],
    canonicalizer: &Canonicalizer,
) -> Option<(Option<String>, EventData)> {
    #[derive(Deserialize)]
    struct Event {
        r#type: Option<String>,
        datacontenttype: Option<String>,
        data: Option<Value>,
        data_base64: Option<String>,
    }
    let event: Event = canonicalizer.read(payload)?;
    let content_type = event.datacontenttype.as_deref().map(str::as_bytes);
    let data = match (event.data, event.data_base64) {
        (None, None) => EventData::Nothing,
        (None, Some(text)) => data_from_bytes(&decode_base64(&text)?, content_type, canonicalizer),
        (Some(Value::String(text)), None) if !is_json(content_type) => EventData::Bytes(text.into_bytes()),
        (Some(value), None) => EventData::Json(serde_json_canonicalizer::to_vec(&value).ok()?),
        // The JSON event format forbids having both `data` and `data_base64`.
        (Some(_), Some(_)) => return None,
    };
    Some((event.r#type, data))
}

fn data_from_bytes(bytes: &[u8], content_type: Option<&[u8]>, canonicalizer: &Canonicalizer) -> EventData {
    let canonical = if is_json(content_type) { canonicalizer.canonical(bytes) } else { None };
    canonical.map_or_else(|| EventData::Bytes(bytes.to_vec()), EventData::Json)
}

/// Returns whether the data is JSON, which is the default if there is no content type.
pub(crate) fn is_json(content_type: Option<&[u8]>) -> bool {
    content_type.is_none_or(|value| {
        let name = media_type(value).to_ascii_lowercase();
        name.ends_with(b"/json") || name.ends_with(b"+json")
    })
}

/// Decodes base64 in the standard alphabet. It ignores any padding, and the bits at the end that fill no byte, because
/// stored fingerprints depend on that.
pub(crate) fn decode_base64(text: &str) -> Option<Vec<u8>> {
    static BASE64: GeneralPurpose =
        GeneralPurpose::new(&alphabet::STANDARD, NO_PAD.with_decode_allow_trailing_bits(true));
    let mut digits = text.trim_end_matches('=');
    // A single digit after the last group fills no byte either, but the library has no setting to ignore it.
    if digits.len() % 4 == 1 {
        digits = digits.strip_suffix(|digit: char| alphabet::STANDARD.as_str().contains(digit))?;
    }
    BASE64.decode(digits).ok()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::message::delivery::{Header, Position};

    fn event(payload: Option<&'static str>, headers: &[(&str, &'static str)]) -> Option<[u8; 32]> {
        let headers =
            headers.iter().map(|(name, value)| ((*name).into(), Some(Bytes::from_static(value.as_bytes()))));
        let delivery =
            Delivery::new(Position::in_queue("q"), payload.map(|text| Bytes::from_static(text.as_bytes())));
        fingerprint(&delivery.with_headers(headers.collect::<Vec<Header>>()), &Canonicalizer::default())
    }

    fn structured_event(payload: &'static str) -> Option<[u8; 32]> {
        event(Some(payload), &[("content-type", "application/cloudevents+json")])
    }

    fn binary_event(payload: Option<&'static str>, content_type: &'static str) -> Option<[u8; 32]> {
        event(payload, &[("ce_type", "t"), ("content-type", content_type)])
    }

    #[test]
    fn binary_and_structured_mode_have_the_same_fingerprint() {
        let json = binary_event(Some(r#"{"b": 1.0, "a": "x"}"#), "application/json; charset=utf-8");
        assert!(json.is_some());
        assert_eq!(json, structured_event(r#"{"type":"t","data":{"a":"x","b":1}}"#));
        assert_eq!(json, structured_event(r#"{"type":"t","data_base64":"eyJhIjoieCIsImIiOjF9"}"#));
        let text = binary_event(Some("hello"), "text/plain");
        assert_eq!(text, structured_event(r#"{"type":"t","datacontenttype":"text/plain","data":"hello"}"#));
        assert_eq!(
            text,
            structured_event(r#"{"type":"t","datacontenttype":"text/plain","data_base64":"aGVsbG8="}"#)
        );
        let nothing = binary_event(None, "application/json");
        assert_eq!(nothing, structured_event(r#"{"type":"t"}"#));
        assert_eq!(nothing, binary_event(Some(""), "application/json"));
    }

    #[test]
    fn fingerprint_depends_only_on_type_and_data() {
        let event = structured_event(r#"{"type":"t","data":1}"#);
        assert_ne!(event, structured_event(r#"{"type":"u","data":1}"#));
        assert_ne!(event, structured_event(r#"{"type":"t","data":2}"#));
        assert_ne!(event, structured_event(r#"{"type":"t"}"#));
        assert_eq!(
            event,
            structured_event(r#"{"type":"t","data":1,"time":"2018-04-05T03:56:24Z","id":"1"}"#)
        );
    }

    /// These are the results of 0.1.10. Other results would change the fingerprints of stored events.
    #[test]
    fn irregular_base64_is_decoded_as_in_earlier_versions() {
        let accepted: [(&str, &[u8]); 14] = [
            ("", b""),
            ("====", b""),
            ("+/+/", b"\xfb\xff\xbf"),
            // Missing, partial and excess padding.
            ("YQ", b"a"),
            ("YQ=", b"a"),
            ("YQ==", b"a"),
            ("YQ=====", b"a"),
            ("YWJj=", b"abc"),
            // Stray bits in the last digit.
            ("YR==", b"a"),
            ("YWL", b"ab"),
            // A single digit after the last group.
            ("Y", b""),
            ("YWJjZ", b"abc"),
            ("YWJj/===", b"abc"),
            ("YWJjYWJjYWJj+", b"abcabcabc"),
        ];
        for (text, bytes) in accepted {
            assert_eq!(decode_base64(text).as_deref(), Some(bytes), "{text:?}");
        }
        for text in
            ["=YQ", "YQ==YQ==", "YQ==Y", "YWJ=Z", " YQ", "YW Jj", "YWJj\n", "YQ==\n", "-_-_", "YWJj-", "YWJé"]
        {
            assert_eq!(decode_base64(text), None, "{text:?}");
        }
    }

    #[test]
    fn non_event_or_malformed_event_has_no_fingerprint() {
        assert_eq!(event(Some("{}"), &[]), None);
        assert_eq!(structured_event("no JSON"), None);
        assert_eq!(structured_event(r#"{"type":"t","data_base64":"%"}"#), None);
        assert_eq!(structured_event(r#"{"type":"t","data":1,"data_base64":"MQ=="}"#), None);
    }
}
