//! The idempotency key that a client sends with a request.

use std::fmt;

use einmal::InvalidSetting;
use http::HeaderValue;
use rand::RngExt;
use serde::{Deserialize, Serialize};

/// The maximum key length that most servers accept, in bytes.
const MAX_LEN: usize = 255;

/// The idempotency key of one operation. It is the same on every attempt, and is never used for another operation.
///
/// Attach it to a request as an extension. `Debug` hides the value, because anyone who knows the key may be able to
/// read the response.
///
/// ```no_run
/// use einmal_http::client::OperationKey;
/// use reqwest_middleware::ClientWithMiddleware;
///
/// async fn pay(client: &ClientWithMiddleware, order: u64) -> anyhow::Result<reqwest::Response> {
///     let key = OperationKey::new(format!("order-{order}-payment"))?;
///     Ok(client.post("https://bank.example/payments").with_extension(key).send().await?)
/// }
/// ```
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct OperationKey(String);

impl OperationKey {
    /// Creates a key from your own identifier for the operation, such as `order-1041-invoice`.
    ///
    /// # Errors
    /// Fails unless the key is 1 to 255 bytes of visible ASCII without `"`, `\` or `,`. Some servers parse the header
    /// as a quoted string and others take it literally, and both must see the same key.
    pub fn new(key: impl Into<String>) -> Result<Self, InvalidSetting> {
        let key = key.into();
        if !(1..=MAX_LEN).contains(&key.len()) {
            let problem = format!("must have 1 to {MAX_LEN} bytes, not {}", key.len());
            return Err(InvalidSetting::new("operation key", problem));
        }
        let is_bad = |byte: u8| !byte.is_ascii_graphic() || matches!(byte, b'"' | b'\\' | b',');
        if let Some(index) = key.bytes().position(is_bad) {
            let problem = format!(
                "must be visible ASCII without quotes, backslashes or commas, but the byte at index {index} is not allowed"
            );
            return Err(InvalidSetting::new("operation key", problem));
        }
        Ok(Self(key))
    }

    /// Generates a unique key: a random UUID.
    #[must_use]
    pub fn random() -> Self {
        // Version 4, variant 1: RFC 9562, 5.4.
        let bits = rand::rng().random::<u128>() & !(0xf << 76) & !(0b11 << 62) | 0x4 << 76 | 0b10 << 62;
        let digits = format!("{bits:032x}");
        let part = |range| digits.get(range).unwrap_or_default();
        Self(format!("{}-{}-{}-{}-{}", part(0..8), part(8..12), part(12..16), part(16..20), part(20..32)))
    }

    /// Returns the key as it is sent in the header.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the header value. This is `Some` for every key that [`new`](Self::new) accepts.
    pub(super) fn header(&self) -> Option<HeaderValue> {
        let mut value = HeaderValue::from_str(&self.0).ok()?;
        value.set_sensitive(true);
        Some(value)
    }
}

impl TryFrom<String> for OperationKey {
    type Error = InvalidSetting;

    fn try_from(key: String) -> Result<Self, InvalidSetting> {
        Self::new(key)
    }
}

impl From<OperationKey> for String {
    fn from(key: OperationKey) -> Self {
        key.0
    }
}

impl fmt::Debug for OperationKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OperationKey({} bytes)", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn random_keys_are_distinct_v4_uuids() {
        let keys: HashSet<_> = (0..1_000).map(|_| OperationKey::random()).collect();
        assert_eq!(keys.len(), 1_000);
        for key in keys {
            let parts: Vec<_> = key.as_str().split('-').collect();
            assert_eq!(parts.iter().map(|part| part.len()).collect::<Vec<_>>(), [8, 4, 4, 4, 12]);
            assert!(parts[2].starts_with('4') && "89ab".contains(&parts[3][..1]), "{}", key.as_str());
            assert!(key.as_str().bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit()));
        }
    }

    #[test]
    fn only_keys_that_need_no_quoting_are_valid() {
        for good in ["a", "order-1041-invoice", &"k".repeat(255)] {
            let key = OperationKey::new(good).unwrap();
            assert_eq!(key.header().unwrap(), good);
            assert!(!format!("{key:?}").contains("order"));
        }
        for bad in ["", " a", "a b", "\"a\"", "a,b", "a\\b", "ä", "a\n", &"k".repeat(256)] {
            let error = OperationKey::new(bad).unwrap_err().to_string();
            assert!(error.contains("operation key"), "{error}");
            assert!(serde_json::from_value::<OperationKey>(bad.into()).is_err());
        }
    }
}
