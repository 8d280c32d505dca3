//! The identifiers used for deduplication: [`Scope`], [`MessageId`], and [`DedupKey`], which combines the two.
//!
//! IDs are untrusted input. They are validated here, once, and are always escaped when printed.
//!
//! Invariant: IDs are validated and escaped, and scopes never mix.
//! Tested by `distinct_keys_never_collide`.

mod map;
mod serialize;

use std::cmp::Ordering;
use std::fmt;
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::sync::{Arc, LazyLock};

use sha2::{Digest, Sha256};

pub(crate) use self::map::KeyMap;
use crate::error::{InvalidSetting, StoreError};

/// The maximum length of a scope or a message ID, in bytes.
pub const MAX_LEN: usize = 255;

/// The maximum length of the prefix that an adapter may add to a scope, in bytes. The prefix does not count towards
/// [`MAX_LEN`], so a scope of maximum length works with every adapter.
pub const MAX_PREFIX_LEN: usize = 32;

/// The format version, which is the first byte of every encoded key.
const FORMAT: u8 = 1;

/// The reason why a string is not a valid scope or message ID. The error never includes the string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidId {
    /// The string is empty. Accepting it would give all messages without an ID the same key.
    #[error("the {what} is empty; it must have 1 to {max} bytes")]
    Empty {
        /// The kind of identifier: "scope", "message id" or "scope prefix".
        what: &'static str,
        /// The maximum length, in bytes.
        max: usize,
    },
    /// The string is longer than [`MAX_LEN`], or than [`MAX_PREFIX_LEN`] for a prefix.
    #[error("the {what} has {len} bytes; at most {max} are allowed")]
    TooLong {
        /// The kind of identifier: "scope", "message id" or "scope prefix".
        what: &'static str,
        /// The actual length, in bytes.
        len: usize,
        /// The maximum length, in bytes.
        max: usize,
    },
    /// The string contains a control character, which could forge a log line or terminate a header.
    #[error("the {what} has a control character at byte {at}")]
    ControlCharacter {
        /// The kind of identifier: "scope", "message id" or "scope prefix".
        what: &'static str,
        /// The byte offset of the control character.
        at: usize,
    },
    /// The bytes are not valid UTF-8.
    #[error("the {what} is not valid UTF-8 at byte {at}")]
    NotUtf8 {
        /// The kind of identifier: "scope", "message id" or "scope prefix".
        what: &'static str,
        /// The offset of the first invalid byte.
        at: usize,
    },
}

pub(crate) fn check(what: &'static str, text: &str, max: usize) -> Result<(), InvalidId> {
    if text.is_empty() {
        return Err(InvalidId::Empty { what, max });
    }
    if text.len() > max {
        return Err(InvalidId::TooLong { what, len: text.len(), max });
    }
    // Fast path: nearly every ID is printable ASCII, and this branch-free fold can be vectorized.
    if text.bytes().fold(true, |plain, byte| plain & (0x20..0x7f).contains(&byte)) {
        return Ok(());
    }
    match text.char_indices().find(|(_, c)| c.is_control()) {
        Some((at, _)) => Err(InvalidId::ControlCharacter { what, at }),
        None => Ok(()),
    }
}

fn utf8<'a>(what: &'static str, bytes: &'a [u8], max: usize) -> Result<&'a str, InvalidId> {
    if bytes.len() > max {
        return Err(InvalidId::TooLong { what, len: bytes.len(), max });
    }
    std::str::from_utf8(bytes).map_err(|error| InvalidId::NotUtf8 { what, at: error.valid_up_to() })
}

/// The namespace in which work is deduplicated, such as a consumer group, a queue, a tenant or an endpoint.
///
/// A scope is 1 to 255 bytes of UTF-8 without control characters. An adapter may add a prefix of up to 32 bytes. No
/// scope ever sees the outcomes of another scope.
///
/// # Examples
///
/// ```
/// use einmal::Scope;
///
/// // A prefix separates environments that share a store.
/// assert_ne!(Scope::with_prefix("staging", "billing")?, Scope::new("billing")?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Scope(Arc<str>);

impl Scope {
    /// Creates a scope.
    ///
    /// # Errors
    /// Fails if `scope` is empty, is longer than 255 bytes, or contains a control character.
    pub fn new(scope: impl AsRef<str>) -> Result<Self, InvalidId> {
        let scope = scope.as_ref();
        check("scope", scope, MAX_LEN)?;
        Ok(Self(scope.into()))
    }

    /// Creates a scope with a fixed prefix such as `http:`. The prefix does not count towards the 255 bytes.
    ///
    /// # Errors
    /// Fails if `scope` is invalid (see [`Scope::new`]), or if `prefix` is empty, is longer than 32 bytes, or
    /// contains a control character.
    pub fn with_prefix(prefix: &str, scope: impl AsRef<str>) -> Result<Self, InvalidId> {
        let scope = scope.as_ref();
        check("scope prefix", prefix, MAX_PREFIX_LEN)?;
        check("scope", scope, MAX_LEN)?;
        Ok(Self(format!("{prefix}{scope}").into()))
    }

    /// Parses a scope that was read from a store, including its prefix. Returns `None` if it is invalid.
    #[must_use]
    pub fn stored(scope: &str) -> Option<Self> {
        check("scope", scope, MAX_LEN + MAX_PREFIX_LEN).ok()?;
        Some(Self(scope.into()))
    }

    /// Returns the scope as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The producer's identifier for an *operation*. It is the same on every delivery and every attempt.
///
/// A message ID is 1 to 255 bytes of UTF-8 without control characters.
///
/// # Examples
///
/// ```
/// use einmal::MessageId;
///
/// assert_eq!(MessageId::new("order-4711")?.as_str(), "order-4711");
/// assert!(MessageId::new("").is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MessageId(Arc<str>);

impl MessageId {
    /// Creates a message ID.
    ///
    /// # Errors
    /// Fails if `id` is empty, is longer than 255 bytes, or contains a control character.
    pub fn new(id: impl AsRef<str>) -> Result<Self, InvalidId> {
        let id = id.as_ref();
        check("message id", id, MAX_LEN)?;
        Ok(Self(id.into()))
    }

    /// Creates an ID for internal use. It starts with a control character, so it cannot collide with the ID of a real
    /// message.
    pub(crate) fn internal(name: &str) -> Self {
        Self(format!("\u{1}{name}").into())
    }

    /// Creates a message ID from bytes.
    ///
    /// # Errors
    /// Fails if `id` is not UTF-8, and in the same cases as [`MessageId::new`].
    pub fn from_bytes(id: &[u8]) -> Result<Self, InvalidId> {
        Self::new(utf8("message id", id, MAX_LEN)?)
    }

    /// Returns the ID as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The key of a record in a store, consisting of a scope and a message ID. Cloning is cheap.
///
/// # Examples
///
/// ```
/// use einmal::{DedupKey, MessageId, Scope};
///
/// // Billing and shipping each handle the same message once.
/// let id = MessageId::new("order-4711")?;
/// let billing = DedupKey::new(Scope::new("billing")?, id.clone());
/// let shipping = DedupKey::new(Scope::new("shipping")?, id);
/// assert_ne!(billing, shipping);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct DedupKey {
    /// One `Arc` for both parts, so that cloning a key does not touch the scope's reference count. All keys of a
    /// scope share that count, and threads would contend on it.
    parts: Arc<(Scope, MessageId)>,
    /// The cached hash of both parts. A key is looked up about a dozen times while its message is processed.
    hash: u64,
}

/// Randomly seeded, because keys are untrusted input and could otherwise be chosen to collide.
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

impl DedupKey {
    /// Creates the key for `id` in `scope`.
    #[must_use]
    pub fn new(scope: Scope, id: MessageId) -> Self {
        let hash = HASHER.hash_one((&scope, &id));
        Self { parts: Arc::new((scope, id)), hash }
    }

    /// Returns the scope.
    #[must_use]
    pub fn scope(&self) -> &Scope {
        &self.parts.0
    }

    /// Returns the message ID.
    #[must_use]
    pub fn id(&self) -> &MessageId {
        &self.parts.1
    }

    /// Returns the cached hash of the scope and the ID.
    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    /// Encodes the key as stores write it: the format version `01`, then the scope and the ID, each preceded by its
    /// length as a big-endian `u16`. The lengths ensure that different keys never have the same encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        self.encode_to(&mut bytes);
        bytes
    }

    pub(crate) fn encoded_len(&self) -> usize {
        // One byte for the format version, and two for each length.
        5 + self.parts.0.0.len() + self.parts.1.0.len()
    }

    pub(crate) fn encode_to(&self, bytes: &mut Vec<u8>) {
        self.encode_with(|part| bytes.extend_from_slice(part));
    }

    pub(crate) fn encode_with(&self, mut write: impl FnMut(&[u8])) {
        write(&[FORMAT]);
        for part in [&self.parts.0.0, &self.parts.1.0] {
            // The longest part is a scope with a prefix, at 287 bytes, so the conversion cannot fail.
            let len = u16::try_from(part.len()).unwrap_or(u16::MAX);
            write(&len.to_be_bytes());
            write(part.as_bytes());
        }
    }

    /// Derives an idempotency key for a downstream call that this operation makes. The result is the same on every
    /// attempt and different for every `label`. It consists of up to `max_len` hexadecimal digits of a SHA-256 hash
    /// of key and label.
    ///
    /// # Errors
    /// Fails if `max_len` is below 32, which would leave fewer than 128 bits.
    pub fn downstream_key(&self, label: &str, max_len: usize) -> Result<String, InvalidSetting> {
        if max_len < 32 {
            return Err(InvalidSetting::new("max_len", format!("must be at least 32, not {max_len}")));
        }
        // The operation's generation is not hashed, because on an embedded store the attempt after a crash can start
        // a new generation. The encoded key is length-prefixed, so the label cannot be confused with part of it.
        let hash = Sha256::new().chain_update(self.encode()).chain_update(label).finalize();
        let mut text = hex::encode(hash);
        text.truncate(max_len);
        Ok(text)
    }

    /// Decodes the output of [`encode`](DedupKey::encode). Returns `None` if `bytes` is not a valid encoded key.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (&version, rest) = bytes.split_first()?;
        let (scope, rest) = part(rest)?;
        let (id, rest) = part(rest)?;
        if version != FORMAT || !rest.is_empty() {
            return None;
        }
        check("scope", scope, MAX_LEN + MAX_PREFIX_LEN).ok()?;
        check("message id", id, MAX_LEN).ok()?;
        Some(Self::new(Scope(scope.into()), MessageId(id.into())))
    }
}

impl PartialEq for DedupKey {
    fn eq(&self, other: &Self) -> bool {
        self.hash == other.hash && (Arc::ptr_eq(&self.parts, &other.parts) || self.parts == other.parts)
    }
}

impl Eq for DedupKey {}

impl Hash for DedupKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash);
    }
}

impl PartialOrd for DedupKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for DedupKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.parts.cmp(&other.parts)
    }
}

/// Splits one length-prefixed string off the start of `bytes`. Returns the string and the remaining bytes.
fn part(bytes: &[u8]) -> Option<(&str, &[u8])> {
    let (len, rest) = bytes.split_first_chunk::<2>()?;
    let (part, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*len)))?;
    Some((std::str::from_utf8(part).ok()?, rest))
}

/// Writes `text` as `escape_debug` does. Each message's span has three such texts, which rarely need an escape.
pub(super) fn write_escaped(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    let is_plain =
        |byte: u8| (0x20..0x7f).contains(&byte) & (byte != b'"') & (byte != b'\'') & (byte != b'\\');
    if text.bytes().fold(true, |plain, byte| plain & is_plain(byte)) {
        f.write_str(text)
    } else {
        write!(f, "{}", text.escape_debug())
    }
}

// IDs are escaped when printed. They can contain quotes, bidirectional overrides and similar characters, which must
// be visible in a log.
macro_rules! escaped {
    ($($type:ty),*) => {$(
        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write_escaped(f, &self.0)
            }
        }
        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }
    )*};
}
escaped!(Scope, MessageId);

impl fmt::Display for DedupKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.scope(), self.id())
    }
}

impl fmt::Debug for DedupKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DedupKey({self})")
    }
}

impl StoreError {
    /// Adds the key that the error concerns.
    #[must_use]
    pub fn with_key(self, key: &DedupKey) -> Self {
        self.concerning(key)
    }

    /// Adds the scope that the error concerns.
    #[must_use]
    pub fn with_scope(self, scope: &Scope) -> Self {
        self.concerning(scope)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(scope: &str, id: &str) -> DedupKey {
        DedupKey::new(Scope::new(scope).unwrap(), MessageId::new(id).unwrap())
    }

    #[test]
    fn printed_id_is_escaped_as_a_debug_string_is() {
        for id in ('\0'..='\u{ff}').chain(['\u{202e}']).map(|character| format!("a{character}")) {
            assert_eq!(MessageId(id.as_str().into()).to_string(), id.escape_debug().to_string());
        }
    }

    /// Pins the on-disk encoding. To change it, increment `FORMAT` and keep reading the old format.
    #[test]
    fn key_encoding_matches_golden_bytes() {
        assert_eq!(key("pay", "evt_1").encode(), b"\x01\x00\x03pay\x00\x05evt_1");
        assert_eq!(key("a", "bc").encode(), b"\x01\x00\x01a\x00\x02bc");
        assert_ne!(key("a", "bc").encode(), key("ab", "c").encode());
    }

    #[test]
    fn maximum_lengths_are_accepted_and_longer_ones_refused() {
        let full = "x".repeat(MAX_LEN);
        let prefixed = Scope::with_prefix(&"p".repeat(MAX_PREFIX_LEN), &full).unwrap();
        let key = DedupKey::new(prefixed, MessageId::new(&full).unwrap());
        assert_eq!(DedupKey::decode(&key.encode()), Some(key));
        assert_eq!(
            MessageId::new("x".repeat(256)),
            Err(InvalidId::TooLong { what: "message id", len: 256, max: 255 })
        );
        assert!(Scope::with_prefix(&"p".repeat(33), "s").is_err());
    }

    #[test]
    fn empty_control_character_and_non_utf8_ids_are_refused() {
        assert!(matches!(MessageId::new(""), Err(InvalidId::Empty { .. })));
        assert!(matches!(MessageId::new("a\nb"), Err(InvalidId::ControlCharacter { at: 1, .. })));
        assert!(matches!(MessageId::new("a\u{85}"), Err(InvalidId::ControlCharacter { .. })));
        assert!(matches!(MessageId::from_bytes(b"ok\xff"), Err(InvalidId::NotUtf8 { at: 2, .. })));
        assert!(matches!(Scope::new("\0"), Err(InvalidId::ControlCharacter { at: 0, .. })));
        // The ASCII fast path must reject every control character and accept every other byte.
        for byte in 0..0x80_u8 {
            let text = format!("before {} after", char::from(byte));
            assert_eq!(MessageId::new(&text).is_ok(), !byte.is_ascii_control(), "{byte:#x}");
        }
    }

    #[test]
    fn display_escapes_special_characters() {
        assert_eq!(key("s", "\u{202e}x\"").to_string(), "s/\\u{202e}x\\\"");
    }

    proptest! {
        #[test]
        fn encoded_key_round_trips(scope in "\\PC{1,60}", id in "\\PC{1,60}") {
            let key = key(&scope, &id);
            prop_assert_eq!(DedupKey::decode(&key.encode()), Some(key));
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            if let Some(key) = DedupKey::decode(&bytes) {
                prop_assert_eq!(key.encode(), bytes);
            }
        }
    }
}
