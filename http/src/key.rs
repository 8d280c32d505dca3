//! Parses the `Idempotency-Key` header.
//!
//! The IETF draft specifies a Structured Field string, `"8e03978e"`, but nearly every client sends the key unquoted,
//! `8e03978e`. Both forms give the same key.

use einmal::MessageId;
use http::HeaderValue;
use http::header::GetAll;

/// The reason why a header has no valid key. It never contains the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InvalidKey {
    Missing,
    Repeated,
    Empty,
    TooLong {
        len: usize,
        max: usize,
    },
    /// A byte that is not allowed in a key, with its zero-based index in the header value.
    Byte {
        index: usize,
    },
    /// The value has an opening quote but no closing quote.
    UnterminatedString,
    /// The value is not quoted, and `strict_header` is set.
    Unquoted,
}

/// Parses the key from a header that must have exactly one value. A key is 1 to `max` bytes of visible ASCII.
pub(crate) fn read(
    values: GetAll<'_, HeaderValue>,
    max: usize,
    strict: bool,
) -> Result<MessageId, InvalidKey> {
    let mut values = values.iter();
    let value = values.next().ok_or(InvalidKey::Missing)?;
    if values.next().is_some() {
        return Err(InvalidKey::Repeated);
    }
    let value = value.as_bytes();
    // Fast path for the unquoted form, which nearly every client sends.
    let is_plain = |byte: &u8| byte.is_ascii_graphic() && !matches!(byte, b',' | b'"');
    if !strict && (1..=max).contains(&value.len()) && value.iter().all(is_plain) {
        return MessageId::from_bytes(value).map_err(|_| InvalidKey::TooLong { len: value.len(), max });
    }
    let quoted = value.trim_ascii_start().starts_with(b"\"");
    let key = match quoted {
        true => structured_string(value)?,
        false if strict => return Err(InvalidKey::Unquoted),
        false => unquoted(value)?,
    };
    match key.len() {
        0 => Err(InvalidKey::Empty),
        len if len > max => Err(InvalidKey::TooLong { len, max }),
        // A Structured Field string may contain spaces, but a key may not.
        _ => match key.iter().find(|(_, byte)| !byte.is_ascii_graphic()) {
            Some((index, _)) => Err(InvalidKey::Byte { index: *index }),
            None => {
                let text: String = key.iter().map(|(_, byte)| char::from(*byte)).collect();
                MessageId::new(text).map_err(|_| InvalidKey::TooLong { len: key.len(), max })
            }
        },
    }
}

/// The bytes of a key, each with its index in the header value.
type IndexedBytes = Vec<(usize, u8)>;

/// Parses an unquoted key. Commas are rejected, because a proxy uses them to join a repeated header.
fn unquoted(value: &[u8]) -> Result<IndexedBytes, InvalidKey> {
    let start = value.len() - value.trim_ascii_start().len();
    let bytes = value.trim_ascii().iter().copied().enumerate().map(|(index, byte)| (start + index, byte));
    let key: IndexedBytes = bytes.collect();
    match key.iter().find(|(_, byte)| !byte.is_ascii_graphic() || matches!(byte, b',' | b'"')) {
        Some((index, _)) => Err(InvalidKey::Byte { index: *index }),
        None => Ok(key),
    }
}

/// Parses a string as specified by RFC 9651. Any parameters after it are ignored.
fn structured_string(value: &[u8]) -> Result<IndexedBytes, InvalidKey> {
    let mut bytes = value.iter().copied().enumerate().skip_while(|(_, byte)| byte.is_ascii_whitespace());
    let _quote = bytes.next();
    let mut text = Vec::with_capacity(value.len());
    loop {
        let (index, byte) = bytes.next().ok_or(InvalidKey::UnterminatedString)?;
        match byte {
            b'"' => break,
            b'\\' => match bytes.next().ok_or(InvalidKey::UnterminatedString)? {
                escaped @ (_, b'"' | b'\\') => text.push(escaped),
                (index, _) => return Err(InvalidKey::Byte { index }),
            },
            0x20..=0x7e => text.push((index, byte)),
            _ => return Err(InvalidKey::Byte { index }),
        }
    }
    match bytes.find(|(_, byte)| !byte.is_ascii_whitespace()) {
        Some((index, byte)) if byte != b';' => Err(InvalidKey::Byte { index }),
        _ => Ok(text),
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;
    use http::header::HeaderName;
    use serde_json::Value;

    use super::*;

    const NAME: HeaderName = HeaderName::from_static("idempotency-key");

    fn parse(values: &[&[u8]], strict: bool) -> Result<String, InvalidKey> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(NAME, HeaderValue::from_bytes(value).unwrap());
        }
        read(headers.get_all(NAME), 255, strict).map(|key| key.as_str().to_owned())
    }

    #[test]
    fn quoted_and_unquoted_forms_give_the_same_key() {
        for spelling in
            ["8e03978e-40d5", "\"8e03978e-40d5\"", "  \"8e03978e-40d5\"  ", "\"8e03978e-40d5\";v=1"]
        {
            assert_eq!(parse(&[spelling.as_bytes()], false).unwrap(), "8e03978e-40d5", "{spelling}");
        }
        assert_eq!(parse(&[br#""a\"b\\c""#], false).unwrap(), r#"a"b\c"#);
        assert_eq!(parse(&[b"8e03978e"], true), Err(InvalidKey::Unquoted));
        assert_eq!(parse(&[b"\"8e03978e\""], true).unwrap(), "8e03978e");
    }

    #[test]
    fn invalid_keys_are_rejected_with_the_index_of_the_bad_byte() {
        assert_eq!(parse(&[], false), Err(InvalidKey::Missing));
        assert_eq!(parse(&[b"a", b"a"], false), Err(InvalidKey::Repeated));
        assert_eq!(
            parse(&[b"a, b"], false),
            Err(InvalidKey::Byte { index: 1 }),
            "two headers that a proxy joined"
        );
        for nothing in [&b""[..], b"  ", b"\"\""] {
            assert_eq!(parse(&[nothing], false), Err(InvalidKey::Empty));
        }
        // Try every byte that a header value can contain.
        for byte in (0..=255_u8).filter(|byte| HeaderValue::from_bytes(&[*byte]).is_ok()) {
            let unquoted = [b'a', byte, b'b'];
            let quoted = [b'"', b'a', byte, b'b', b'"'];
            let good = byte.is_ascii_graphic();
            assert_eq!(parse(&[&unquoted], false).is_ok(), good && !b",\"".contains(&byte), "{byte:#x}");
            assert_eq!(parse(&[&quoted], false).is_ok(), good && !b"\\\"".contains(&byte), "{byte:#x}");
            if !good {
                assert_eq!(parse(&[&unquoted], false), Err(InvalidKey::Byte { index: 1 }), "{byte:#x}");
                assert_eq!(parse(&[&quoted], false), Err(InvalidKey::Byte { index: 2 }), "{byte:#x}");
            }
        }
    }

    #[test]
    fn keys_have_1_to_255_bytes() {
        for (len, good) in [(1, true), (255, true), (256, false), (64 * 1024, false)] {
            let unquoted = "k".repeat(len);
            for value in [unquoted.clone(), format!("\"{unquoted}\"")] {
                let key = parse(&[value.as_bytes()], false);
                assert_eq!(
                    key,
                    if good { Ok(unquoted.clone()) } else { Err(InvalidKey::TooLong { len, max: 255 }) }
                );
            }
        }
    }

    /// Runs the published test vectors. The README next to them names their source.
    #[test]
    fn structured_field_test_vectors_pass() {
        let file = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../tests/data/structured-fields/string.json");
        let cases: Vec<Value> = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
        let mut read = 0;
        let mut refused = 0;
        for case in &cases {
            // A header with several lines is rejected before it is parsed.
            let [raw] = &case["raw"].as_array().unwrap()[..] else { continue };
            let raw = raw.as_str().unwrap().as_bytes();
            let text = match raw.first() {
                Some(b'"') => structured_string(raw).ok(),
                _ => None,
            };
            let text = text.map(|text| text.iter().map(|(_, byte)| char::from(*byte)).collect::<String>());
            let expected = case["expected"][0].as_str().map(str::to_owned);
            assert_eq!(text, expected, "{}", case["name"]);
            *(if expected.is_some() { &mut read } else { &mut refused }) += 1;
        }
        assert!(read >= 5 && refused >= 7, "{read} and {refused}");
    }
}
