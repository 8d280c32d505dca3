//! Queue entries with their queue names, IDs and delivery history, and the queue changes that accompany an outcome.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest, Sha256};

use super::EntryLocation;
use crate::claim::Fence;
use crate::error::InvalidSetting;
use crate::message::id::{DedupKey, MAX_LEN, check};

/// The maximum total size of the messages that one operation can send through the outbox, in bytes. Only the body of
/// a [job](crate::jobs::MAX_JOB) can be larger.
pub const MAX_BYTES: usize = 16 << 20;

/// The end of an indexed entry's ID. The SQL and Lua of the shared stores repeat it.
const INDEXED_SUFFIX: [u8; 3] = *b"job";

/// The name of a queue: 1 to 255 bytes without control characters. The queue of an outbox destination is named after
/// the destination.
///
/// # Examples
///
/// ```
/// use einmal::store::queue::QueueName;
///
/// assert_eq!(QueueName::new("invoices")?.as_str(), "invoices");
/// assert!(QueueName::new("").is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueueName(Arc<str>);

impl QueueName {
    /// Validates `name` and creates a queue name from it.
    ///
    /// # Errors
    /// Returns an error if the name is empty, is too long, or contains a control character.
    pub fn new(name: impl AsRef<str>) -> Result<Self, InvalidSetting> {
        match check("name", name.as_ref(), MAX_LEN) {
            Ok(()) => Ok(Self(name.as_ref().into())),
            Err(error) => Err(InvalidSetting::new("destination", format!("needs another name: {error}"))),
        }
    }

    /// Creates a queue name without validation. The caller must have validated its components.
    pub(crate) fn checked(name: String) -> Self {
        Self(name.into())
    }

    /// Returns the name as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn label(&self) -> Arc<str> {
        Arc::clone(&self.0)
    }
}

impl fmt::Display for QueueName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Serialize for QueueName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for QueueName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::new(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

/// The ID of an entry, which is the same on every delivery. It is displayed as a version 8 UUID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EntryId([u8; 16]);

impl EntryId {
    /// Derives the ID of the entry that an operation sends under `name`.
    #[must_use]
    pub fn named(key: &DedupKey, generation: Fence, name: &str) -> Self {
        Self::derive(key, generation, b'n', name.as_bytes())
    }

    /// Derives the ID of an operation's unnamed entry from its zero-based index, `count`.
    #[must_use]
    pub fn counted(key: &DedupKey, generation: Fence, count: u32) -> Self {
        Self::derive(key, generation, b'#', &count.to_be_bytes())
    }

    /// Derives the ID of an outbox message from the ID of its place in its operation, a `seed`, and its payload.
    pub(crate) fn with_payload(self, seed: [u8; 16], payload: Option<&[u8]>) -> Self {
        let hash = Sha256::new().chain_update(self.0).chain_update(seed);
        Self::from_hash(
            hash.chain_update([u8::from(payload.is_some())]).chain_update(payload.unwrap_or_default()),
        )
    }

    fn derive(key: &DedupKey, generation: Fence, kind: u8, name: &[u8]) -> Self {
        // The hash input is unambiguous: the encoded key is length-prefixed, and only the last field varies in
        // length.
        let mut hash = Sha256::new();
        key.encode_with(|part| hash.update(part));
        hash.update(generation.get().to_be_bytes());
        Self::from_hash(hash.chain_update([kind]).chain_update(name))
    }

    fn from_hash(hash: Sha256) -> Self {
        let hash: [u8; 32] = hash.finalize().into();
        Self(
            uuid::Builder::from_custom_bytes(hash.first_chunk().copied().unwrap_or_default())
                .into_uuid()
                .into_bytes(),
        )
    }

    /// Returns a variant of the ID that stores index. Only these are indexed, so that outbox messages cost no more.
    pub(crate) fn indexed(mut self) -> Self {
        self.0.last_chunk_mut().into_iter().for_each(|suffix| *suffix = INDEXED_SUFFIX);
        self
    }

    pub(crate) fn is_indexed(&self) -> bool {
        self.0.ends_with(&INDEXED_SUFFIX)
    }

    /// Restores an ID from the bytes that a store has persisted.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes of the ID.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&uuid::Uuid::from_bytes(self.0), f)
    }
}

impl fmt::Debug for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EntryId({self})")
    }
}

/// A message as it is stored in a queue.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The queue that the entry belongs to.
    pub queue: QueueName,
    /// The ID of the entry. A store does not check IDs for uniqueness.
    pub id: EntryId,
    /// The *order hash*: an evenly distributed hash of the ordering key, or of the ID if the message has no ordering
    /// key.
    pub order: u64,
    /// How long the entry is delayed before it joins the end of the queue.
    pub delay: Duration,
    /// The encoded message, which is opaque to the store.
    pub body: Bytes,
}

/// Omits the body.
impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Entry({} in {:?}, {} bytes)", self.id, self.queue.as_str(), self.body.len())
    }
}

/// The queue changes that are written atomically with an outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueChanges {
    /// The messages that the handler sent, in order. They are reference-counted because the caller keeps them until
    /// the store confirms the write.
    pub entries: Arc<[Entry]>,
    /// The entry that the handler processed. It is removed without checking the shard's fencing token, because the
    /// claim already proves ownership.
    pub done: Option<(QueueName, EntryLocation)>,
}

impl QueueChanges {
    /// Not part of the public API. Returns the changes that only remove the `finished` entries.
    #[doc(hidden)]
    #[must_use]
    pub fn __private_removals(finished: Vec<(QueueName, EntryLocation)>) -> Vec<Self> {
        finished.into_iter().map(|entry| Self { done: Some(entry), ..Self::default() }).collect()
    }

    /// Returns whether there are no changes to write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.done.is_none()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.body.len()).sum()
    }
}

impl From<Vec<Entry>> for QueueChanges {
    fn from(entries: Vec<Entry>) -> Self {
        Self { entries: entries.into(), done: None }
    }
}

/// The record of an entry's unsuccessful delivery attempts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The number of failures that counted as attempts.
    pub failures: u32,
    /// The number of times the entry was postponed without counting an attempt.
    pub postponed: u32,
    /// The reason why the last delivery failed. It has at most [`MAX_REASON_LEN`](crate::MAX_REASON_LEN) bytes and
    /// contains no NUL.
    pub last_error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::id::{MessageId, Scope};

    /// Consumers deduplicate by these IDs, so the way they are derived must never change.
    #[test]
    fn entry_ids_are_stable_and_counted_ids_differ_from_named_ids() {
        let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new("k").unwrap());
        let named = |generation, name| EntryId::named(&key, Fence::new(generation), name);
        assert_eq!(named(7, "invoice").to_string(), "92993adc-343a-8965-ad88-e03b743bb9ff");
        let sent = |payload| named(0, "invoice").with_payload([7; 16], payload);
        assert_eq!(sent(Some(&b"{}"[..])).to_string(), "b6acfa83-437d-8a7c-9ba2-14f469ecfaa0");
        assert_ne!(sent(Some(&[])), sent(None));
        assert_ne!(named(7, "invoice"), named(8, "invoice"));
        assert_ne!(named(7, "\0\0\0\0"), EntryId::counted(&key, Fence::new(7), 0));
    }
}
