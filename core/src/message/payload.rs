//! Parses payloads as JSON, and diagnoses payloads that are not JSON. The diagnoses never include the payload's
//! content.

pub(crate) mod form;
mod lenient;
mod mismatch;
mod path;
pub(crate) mod surrogates;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use serde_json::error::Category;

/// Strips the UTF-8 byte order mark that .NET and Windows programs add.
#[must_use]
pub fn without_mark(payload: &[u8]) -> &[u8] {
    payload.strip_prefix(b"\xef\xbb\xbf").unwrap_or(payload)
}

/// Returns whether the payload starts with a UTF-8 byte order mark.
#[must_use]
pub fn has_mark(payload: &[u8]) -> bool {
    without_mark(payload).len() < payload.len()
}

/// Parses a JSON payload, which may start with a byte order mark.
///
/// # Errors
/// Fails if the payload is not JSON of type `T`. The error message can include the payload's content.
pub fn read<'a, T: Deserialize<'a>>(payload: &'a [u8]) -> serde_json::Result<T> {
    read_rejecting_bom(without_mark(payload))
}

/// Parses JSON and fails on a byte order mark. Use this only for IDs and fingerprints that must match stored ones.
pub(crate) fn read_rejecting_bom<'a, T: Deserialize<'a>>(payload: &'a [u8]) -> serde_json::Result<T> {
    serde_json::from_slice(payload)
}

/// Parses a JSON payload. The error is a diagnosis that completes the sentence "the payload can't be read: ".
pub(crate) fn json<T: DeserializeOwned>(payload: Option<&[u8]>) -> Result<T, String> {
    diagnosed(payload, |json| read_rejecting_bom(json))
}

/// Parses the data of a decoded event, in which a numeric field also accepts a number in a string.
///
/// # Errors
/// Returns a diagnosis that includes none of the content.
pub fn decoded<T: DeserializeOwned>(data: Option<&[u8]>) -> Result<T, String> {
    diagnosed(data, lenient::read)
}

/// Parses a payload, or the data of a decoded event, for a handler. Half of a surrogate pair becomes U+FFFD.
pub(crate) fn for_handler<T: DeserializeOwned>(bytes: Option<&[u8]>, is_decoded: bool) -> Result<T, String> {
    let read = if is_decoded { decoded::<T> } else { json::<T> };
    read(bytes).or_else(|problem| match bytes.and_then(surrogates::repaired) {
        Some(repaired) => read(Some(&repaired)),
        None => Err(problem),
    })
}

fn diagnosed<T>(payload: Option<&[u8]>, parse: fn(&[u8]) -> serde_json::Result<T>) -> Result<T, String> {
    let payload =
        without_mark(payload.ok_or("the message has no payload (it is a tombstone); see `Tombstones`")?);
    parse(payload).map_err(|error| match detect_encoding(payload) {
        Some(encoding) => format!("it {encoding}"),
        None if payload.trim_ascii().is_empty() => "it is empty".to_owned(),
        None => {
            let problem = describe_error(payload, &error);
            let line = error.line();
            // Serde buffers the content of a tagged or untagged enum, whose errors then have no position.
            if line == 0 {
                return problem;
            }
            let column = error.column();
            let path =
                error.is_data().then(|| path::find(payload, &error, &|json| parse(json).err())).flatten();
            let path = path.map(|path| format!(", in `{path}`")).unwrap_or_default();
            format!("{problem}, at line {line} column {column}{path}")
        }
    })
}

/// Diagnoses a payload that was probably meant to be JSON. Returns the diagnosis if the payload is missing, is in a
/// recognized encoding such as gzip, or is a broken JSON object. Returns `None` for valid JSON and for unrelated
/// content.
#[must_use]
pub fn hidden_json(payload: Option<&[u8]>) -> Option<String> {
    let looks_like_json =
        |bytes| detect_encoding(bytes).is_some() || without_mark(bytes).trim_ascii_start().starts_with(b"{");
    payload.is_none_or(looks_like_json).then(|| json::<IgnoredAny>(payload).err())?
}

/// Like [`hidden_json`], but also diagnoses an object whose strings, numbers or depth the parser refuses. Use this
/// only for error messages, because stored IDs depend on the result of [`hidden_json`].
#[must_use]
pub fn unparsable(payload: Option<&[u8]>) -> Option<String> {
    let object = payload.filter(|bytes| without_mark(bytes).trim_ascii_start().starts_with(b"{"));
    hidden_json(payload).or_else(|| json::<Value>(Some(object?)).err())
}

/// Returns whether `payload` is a JSON object or array that ends too early. No setting can make it readable.
pub(crate) fn is_truncated(payload: &[u8]) -> bool {
    let json = without_mark(payload).trim_ascii_start();
    matches!(json, [b'{' | b'[', ..])
        && serde_json::from_slice::<IgnoredAny>(json).is_err_and(|error| error.is_eof())
}

/// The diagnosis for a payload that was serialized twice.
pub(crate) const DOUBLE_ENCODED: &str = "it is a JSON string that holds JSON: its producer encodes it twice";

pub(crate) fn is_encoded_twice(value: &Value) -> bool {
    value.as_str().is_some_and(|text| text.starts_with('{'))
}

pub(crate) const REGISTRY_PREFIX: &str = "begins with a zero byte, which is a schema registry prefix, or a length as in the batches of Spring AMQP";

/// Recognizes a payload's format by its first bytes. The text completes a sentence that starts with "it".
pub(crate) fn detect_encoding(payload: &[u8]) -> Option<&'static str> {
    Some(match payload {
        [0x1f, 0x8b, ..] => "is compressed with gzip: unpack it first",
        [0x78, 0x01 | 0x9c | 0xda, ..] => "is compressed with zlib: unpack it first",
        [0x28, 0xb5, 0x2f, 0xfd, ..] => "is compressed with zstd: unpack it first",
        [0x04, 0x22, 0x4d, 0x18, ..] => "is compressed with lz4: unpack it first",
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => "is UTF-32: JSON must be UTF-8",
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [b'{' | b'[', 0, _, 0, ..] | [0, b'{' | b'[', 0, ..] => {
            "is UTF-16: JSON must be UTF-8"
        }
        [0, 0x53, 0x70..=0x78, _, _, _, ..] => {
            "is an AMQP 1.0 section, such as a string value: its producer must send the bytes in a data section"
        }
        [0, _, _, _, _, _, ..] => REGISTRY_PREFIX,
        [b'O', b'b', b'j', 1, ..] => "is an Avro container, not JSON",
        [0xac, 0xed, ..] => "is a serialized Java object, not JSON",
        [b'e', b'y', b'J', ..] | [b'H', b'4', b's', b'I', ..] => "is base64: decode it first",
        _ => return None,
    })
}

fn describe_error(payload: &[u8], error: &serde_json::Error) -> String {
    let line = payload.split(|byte| *byte == b'\n').nth(error.line().saturating_sub(1)).unwrap_or_default();
    let at_error = line.get(error.column().saturating_sub(1)..).unwrap_or_default();
    let message = error.to_string();
    let message = message.rsplit_once(" at line ").map_or(message.as_str(), |(text, _)| text);
    match error.classify() {
        Category::Eof => "its JSON is truncated",
        Category::Data if payload.starts_with(b"\"{") => DOUBLE_ENCODED,
        Category::Data => return mismatch::describe(message),
        _ if !at_error.is_empty() && at_error.iter().all(|byte| *byte == 0) => {
            "it ends with a NUL byte: its producer must not send the terminator of a C string"
        }
        _ if message.ends_with("hex escape") => {
            "it has half of a UTF-16 surrogate pair, such as half an emoji"
        }
        _ if at_error.starts_with(b"NaN") => "it has NaN, which is not valid JSON",
        _ if at_error.starts_with(b"Infinity") => "it has Infinity, which is not valid JSON",
        _ if at_error.starts_with(b"'") => "it has single quotes, but JSON requires double quotes",
        _ if at_error.starts_with(b"<") => "it is XML or HTML, not JSON",
        _ if std::str::from_utf8(payload).is_err() => "it is not UTF-8",
        _ => return format!("it is not valid JSON: {message}"),
    }
    .to_owned()
}
