//! Decodes CloudEvent attribute values from HTTP headers (section 3.1.3.2 of the HTTP protocol binding).

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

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
    // The library keeps an invalid escape as it is, which would give `%zz` and `%25zz` the same ID.
    if !value.split('%').skip(1).all(starts_with_two_hex_digits) {
        return Err(BAD_PERCENT_ENCODING);
    }
    let decoded = percent_decode_str(&value).decode_utf8().map_err(|_| BAD_PERCENT_ENCODING)?;
    Ok(Cow::Owned(decoded.into_owned()))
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

fn starts_with_two_hex_digits(text: &str) -> bool {
    text.as_bytes().get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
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

    /// These are the results of 0.1.10. Other results would change the IDs of stored events.
    #[test]
    fn irregular_escapes_are_decoded_as_in_earlier_versions() {
        for (encoded, expected) in
            [("a+b%20", "a+b "), (" é%c3%A9 ", " éé "), ("%00%0a", "\0\n"), ("%25%25", "%%")]
        {
            assert_eq!(decode(encoded).unwrap(), expected, "{encoded}");
        }
        for broken in ["%%41", "%4%41", "%41%", "%4g", "% 1", "%é", "%u00e9", "%C3", "%ED%A0%80"] {
            assert!(matches!(decode(broken), Err(IdError::Malformed(_))), "{broken}");
        }
    }
}
