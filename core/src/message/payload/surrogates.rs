//! Repairs JSON that has half of a UTF-16 surrogate pair, such as `"\ud83d"`.
//!
//! JavaScript writes such an escape for a text that was cut inside an emoji, and its own parser accepts it. A Rust
//! string can't hold it, so `serde_json` fails, even if nobody reads the field.

/// The escape of U+FFFD, the replacement character.
pub(crate) const REPLACEMENT: &[u8; 6] = br"\ufffd";

/// Replaces each lone surrogate by U+FFFD, which keeps all locations. Returns `None` if `json` has no lone surrogate.
#[must_use]
pub fn repaired(json: &[u8]) -> Option<Vec<u8>> {
    repaired_with(json, REPLACEMENT)
}

/// Like [`repaired`], with any escape as the `replacement`.
pub(crate) fn repaired_with(json: &[u8], replacement: &[u8; 6]) -> Option<Vec<u8>> {
    let mut repaired: Option<Vec<u8>> = None;
    let mut at = 0;
    while let Some(byte) = json.get(at) {
        if *byte != b'\\' {
            at += 1;
            continue;
        }
        at += match (code_unit(json, at), code_unit(json, at + 6)) {
            (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => 12,
            (Some(0xd800..=0xdfff), _) => {
                let copy = repaired.get_or_insert_with(|| json.to_vec());
                copy.get_mut(at..at + 6)?.copy_from_slice(replacement);
                6
            }
            // The escaped character may be another backslash.
            _ => 2,
        };
    }
    repaired
}

/// Returns the value of the `\u` escape that begins at `at`.
fn code_unit(json: &[u8], at: usize) -> Option<u32> {
    let digits = json.get(at..at + 6)?.strip_prefix(br"\u")?;
    digits.iter().try_fold(0, |unit, digit| Some(unit * 16 + char::from(*digit).to_digit(16)?))
}

#[cfg(test)]
mod tests {
    use super::repaired;

    #[test]
    fn only_lone_surrogates_are_replaced() {
        for (json, expected) in [
            (r#""a\ud83d""#, Some(r#""a\ufffd""#)),
            (r"\uDE00\ud83d\n", Some(r"\ufffd\ufffd\n")),
            (r"\ud83d\ud83d\ude00", Some(r"\ufffd\ud83d\ude00")),
            (r"\\\ud83d\u0041", Some(r"\\\ufffd\u0041")),
            (r"\ud83d\ude00", None),
            (r"\\ud83d", None),
            (r"\ud83", None),
            (r"\", None),
        ] {
            assert_eq!(repaired(json.as_bytes()).as_deref(), expected.map(str::as_bytes), "{json}");
        }
    }
}
