//! Converts JSON to its canonical form (RFC 8785) for fingerprints, and detects numbers that this form would round.

use std::cell::Cell;

use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::message::payload;

/// Above this value, a double cannot distinguish neighbouring integers.
const MAX_SAFE_INTEGER: f64 = 9_007_199_254_740_991.0;

/// Parses and canonicalizes JSON for a fingerprint, and remembers whether it has seen a number that a double cannot
/// represent. See [`Fingerprint::from_json`](super::Fingerprint::from_json).
#[derive(Debug, Default)]
pub struct Canonicalizer {
    exact: ExactNumbers,
    has_seen_wide: Cell<bool>,
}

/// Selects the numbers that are parsed as strings, so that they keep all their digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ExactNumbers {
    #[default]
    None,
    /// Only "wide" numbers, which a double cannot represent exactly.
    Wide,
    All,
}

impl Canonicalizer {
    pub(super) fn new(exact: ExactNumbers) -> Self {
        Self { exact, has_seen_wide: Cell::new(false) }
    }

    pub(super) fn has_seen_wide(&self) -> bool {
        self.has_seen_wide.get()
    }

    /// Returns the canonical form of `json`, or `None` if it is not valid JSON.
    #[must_use]
    pub fn canonical(&self, json: &[u8]) -> Option<Vec<u8>> {
        serde_json_canonicalizer::to_vec(&self.read::<Value>(json)?).ok()
    }

    pub(crate) fn read<T: DeserializeOwned>(&self, json: &[u8]) -> Option<T> {
        let rounded = payload::read_rejecting_bom(json).ok()?;
        if self.exact == ExactNumbers::None {
            self.has_seen_wide
                .set(self.has_seen_wide() || Tokens(json).any(|token| number(token).is_some_and(is_wide)));
            return Some(rounded);
        }
        let mut rewritten = Vec::with_capacity(json.len());
        for token in Tokens(json) {
            match number(token).filter(|number| self.exact == ExactNumbers::All || is_wide(number)) {
                Some(number) => rewritten.extend(format!("\"{}\"", decimal(number)).bytes()),
                None => rewritten.extend(token),
            }
        }
        payload::read_rejecting_bom(&rewritten).ok()
    }
}

/// Splits valid JSON into strings, numbers and single bytes. `serde_json` cannot be used for this, because it rounds
/// numbers while parsing. Its feature `arbitrary_precision` prevents that, but would affect the whole program.
struct Tokens<'a>(&'a [u8]);

impl<'a> Iterator for Tokens<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let len = match self.0.split_first()? {
            (b'"', rest) => {
                let mut is_escaped = false;
                let is_end = |byte: &u8| {
                    let is_end = *byte == b'"' && !is_escaped;
                    is_escaped = *byte == b'\\' && !is_escaped;
                    is_end
                };
                // Add 2 for the quotes.
                rest.iter().position(is_end)? + 2
            }
            (b'-' | b'0'..=b'9', _) => {
                self.0.iter().take_while(|byte| b"0123456789+-.eE".contains(byte)).count()
            }
            _ => 1,
        };
        self.0.split_off(..len)
    }
}

fn number(token: &[u8]) -> Option<&str> {
    matches!(token, [b'-' | b'0'..=b'9', ..]).then(|| std::str::from_utf8(token).ok())?
}

/// Returns whether canonicalization would change the value of `number`, or map a neighbouring integer to the same
/// value.
fn is_wide(number: &str) -> bool {
    let has_exponent = number.contains(['e', 'E']);
    // A double always preserves 15 decimal digits.
    if number.len() <= 15 && !has_exponent {
        return false;
    }
    number.parse::<f64>().is_ok_and(|double| {
        !has_exponent && double.abs() > MAX_SAFE_INTEGER || decimal(&format!("{double:e}")) != decimal(number)
    })
}

/// Returns a unique text for a number's exact value: its significant digits and exponent. This text is hashed into
/// stored fingerprints, so it must not change.
fn decimal(number: &str) -> String {
    let (mantissa, written_exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (sign, mantissa) = mantissa.strip_prefix('-').map_or(("", mantissa), |mantissa| ("-", mantissa));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = format!("{whole}{fraction}");
    let significant = digits.trim_end_matches('0');
    let len = |digits: &str| i128::try_from(digits.len()).unwrap_or_default();
    match (significant.trim_start_matches('0'), written_exponent.parse::<i64>()) {
        ("", _) => "0".to_owned(),
        (digits, Ok(exponent)) => {
            format!("{sign}{digits}e{}", i128::from(exponent) + len(whole) - len(significant))
        }
        (_, Err(_)) => number.to_owned(),
    }
}
