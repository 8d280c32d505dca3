//! Decodes CloudEvent attribute values from HTTP headers (section 3.1.3.2 of the HTTP protocol binding).

use std::borrow::Cow;

use crate::message::identify::IdError;

const BAD_QUOTING: IdError = IdError::Malformed("an attribute of the event is not a valid quoted string");
const BAD_PERCENT_ENCODING: IdError =
    IdError::Malformed("an attribute of the event has invalid percent-encoding");

/// Removes the quotes that older senders add, then applies one round of percent-decoding.
pub(super) fn decode(value: &str) -> Result<Cow<'_, str>, IdError> {
    let value = match value.strip_prefix('"') {
        Some(quoted) => Cow::Owned(unquote(quoted)?),
        None => Cow::Borrowed(value),
    };
    if !value.contains('%') {
        return Ok(value);
    }
    let mut decoded = Vec::with_capacity(value.len());
    let mut bytes = value.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'%' => decoded.push(hex_digit(bytes.next())? << 4 | hex_digit(bytes.next())?),
            other => decoded.push(other),
        }
    }
    String::from_utf8(decoded).map(Cow::Owned).map_err(|_| BAD_PERCENT_ENCODING)
}

fn unquote(quoted: &str) -> Result<String, IdError> {
    let mut text = String::with_capacity(quoted.len());
    let mut characters = quoted.chars();
    loop {
        match characters.next().ok_or(BAD_QUOTING)? {
            '"' => break,
            '\\' => text.push(characters.next().ok_or(BAD_QUOTING)?),
            other => text.push(other),
        }
    }
    // Reject text after the closing quote. Ignoring it would map two different values to the same ID.
    characters.next().map_or(Ok(text), |_| Err(BAD_QUOTING))
}

fn hex_digit(byte: Option<u8>) -> Result<u8, IdError> {
    let hex_digit = byte.and_then(|byte| char::from(byte).to_digit(16)).ok_or(BAD_PERCENT_ENCODING)?;
    u8::try_from(hex_digit).map_err(|_| BAD_PERCENT_ENCODING)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_values_are_decoded_as_the_http_binding_specifies() {
        // The first case is the example from the specification.
        for (encoded, expected) in [
            ("Euro%20%E2%82%AC%20%F0%9F%98%80", "Euro € 😀"),
            ("%e2%82%ac%41", "€A"),
            ("/plain/1", "/plain/1"),
            (r#""a \"b\" \\ c%25""#, r#"a "b" \ c%"#),
            ("%2541", "%41"),
            ("", ""),
            (r#""""#, ""),
        ] {
            assert_eq!(decode(encoded).unwrap(), expected, "{encoded}");
        }
        // The specification requires the overlong encoding of a space (`%C0%A0`) to be rejected.
        for broken in ["%C0%A0", "%", "%4", "%zz", "%+1", "%ff", r#"""#, r#""a"#, r#""a\"#, r#""a"b"#] {
            assert!(matches!(decode(broken), Err(IdError::Malformed(_))), "{broken}");
        }
    }
}
