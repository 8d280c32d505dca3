//! What goes into a queue.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest, Sha256};

use super::Place;
use crate::claim::Fence;
use crate::error::InvalidSetting;
use crate::message::id::{DedupKey, MAX_LEN, check};

/// The most bytes that one operation sends. Only the body of a [job](crate::jobs::MAX_JOB) can be longer.
pub const MAX_BYTES: usize = 16 << 20;

/// The name of a queue: 1 to 255 bytes, no control characters. A destination's queue has the destination's name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueueName(Arc<str>);

impl QueueName {
    /// Checks `name`.
    ///
    /// # Errors
    /// When it is empty, too long or has a control character.
    pub fn new(name: impl AsRef<str>) -> Result<Self, InvalidSetting> {
        match check("name", name.as_ref(), MAX_LEN) {
            Ok(()) => Ok(Self(name.as_ref().into())),
            Err(error) => Err(InvalidSetting::new("destination", format!("needs another name: {error}"))),
        }
    }

    /// Of parts that were checked before.
    pub(crate) fn checked(name: String) -> Self {
        Self(name.into())
    }

    /// The name.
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

/// The id of an entry, the same for every delivery of it. Shown as a UUID of version 8.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EntryId([u8; 16]);

impl EntryId {
    /// Of the entry that an operation calls `name`.
    #[must_use]
    pub fn named(key: &DedupKey, generation: Fence, name: &str) -> Self {
        Self::derive(key, generation, b'n', name.as_bytes())
    }

    /// Of an operation's entry without a name, counted from 0.
    #[must_use]
    pub fn counted(key: &DedupKey, generation: Fence, count: u32) -> Self {
        Self::derive(key, generation, b'#', &count.to_be_bytes())
    }

    fn derive(key: &DedupKey, generation: Fence, kind: u8, name: &[u8]) -> Self {
        // The encoded key says how long it is, and all but the name has a fixed length.
        let mut hash = Sha256::new();
        key.encode_with(|part| hash.update(part));
        hash.update(generation.get().to_be_bytes());
        let hash: [u8; 32] = hash.chain_update([kind]).chain_update(name).finalize().into();
        Self(
            uuid::Builder::from_custom_bytes(hash.first_chunk().copied().unwrap_or_default())
                .into_uuid()
                .into_bytes(),
        )
    }

    /// The id of these bytes, for a store.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// Its bytes.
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

/// A message as a store keeps it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Where it waits.
    pub queue: QueueName,
    /// Its id. A store does not compare ids.
    pub id: EntryId,
    /// A hash of its ordering key; of its id where it has none. Evenly spread.
    pub order: u64,
    /// It takes its place in the order after this time.
    pub delay: Duration,
    /// The whole message, which a store does not read.
    pub body: Bytes,
}

/// Shows no body.
impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Entry({} in {:?}, {} bytes)", self.id, self.queue.as_str(), self.body.len())
    }
}

/// What is written together with an outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attached {
    /// What its handler has sent, in order. Shared, for it is kept until the write is answered.
    pub entries: Arc<[Entry]>,
    /// The entry that its handler has worked on. It is removed whatever its shard's fence is: the claim vouches for that.
    pub done: Option<(QueueName, Place)>,
}

impl Attached {
    /// Whether there is nothing to write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.done.is_none()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.body.len()).sum()
    }
}

impl From<Vec<Entry>> for Attached {
    fn from(entries: Vec<Entry>) -> Self {
        Self { entries: entries.into(), done: None }
    }
}

/// What has gone wrong with an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The attempts that were charged to it.
    pub failures: u32,
    /// How often it had to wait without being to blame.
    pub postponed: u32,
    /// Why it was not delivered the last time, in at most [`MAX_REASON_LEN`](crate::MAX_REASON_LEN) bytes without a NUL.
    pub last_error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::id::{MessageId, Scope};

    /// Consumers remember these ids, so they are a stored format.
    #[test]
    fn entry_ids_are_stable_and_counted_ids_differ_from_named_ids() {
        let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new("k").unwrap());
        let named = |generation, name| EntryId::named(&key, Fence::new(generation), name);
        assert_eq!(named(7, "invoice").to_string(), "92993adc-343a-8965-ad88-e03b743bb9ff");
        assert_ne!(named(7, "invoice"), named(8, "invoice"));
        assert_ne!(named(7, "\0\0\0\0"), EntryId::counted(&key, Fence::new(7), 0));
    }
}
