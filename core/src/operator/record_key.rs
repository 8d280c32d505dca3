//! Decides whether a message has the key that an operator has named.
//!
//! Invariant: Listing, redriving, archiving and erasing select the same messages for a key.
//! Tested by `every_command_means_the_same_key`.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;

use super::dead_letters::with_key_and_address;
use super::queues::outbox_holds::message_ordering_key;
use super::spelling::{Needle, fold_case, to_text};
use crate::message::delivery::Delivery;
use crate::message::format::{ORDERING_KEY_HEADER, short_hash};
use crate::outbox::Content;
use crate::queue_format::DecodedEntry;
use crate::store::queue::QueueName;

/// How a message's keys compare with a [`WantedKey`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum KeyMatch {
    #[default]
    None,
    /// Workers treat such a key as another one, so it may be another customer's.
    OtherCase,
    Exact,
}

/// The keys of a stored message. `Debug` omits them, because they can be personal data.
#[derive(Clone, Default)]
pub(super) struct MessageKeys {
    record_key: Option<Bytes>,
    ordering_key: Option<Bytes>,
    /// An ordering key from a field or a format is stored only as a hash.
    ordering_hash: Option<Bytes>,
}

impl fmt::Debug for MessageKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MessageKeys").finish_non_exhaustive()
    }
}

impl MessageKeys {
    /// `delivery` was decoded from `body`. An outbox message must have [its key](with_key_and_address).
    pub(super) fn new(delivery: &Delivery, body: &[u8]) -> Self {
        let ordering_key = Content::decode_ordering_key(body).map(message_ordering_key);
        Self {
            record_key: delivery.key().cloned(),
            ordering_key: ordering_key.map(Bytes::copy_from_slice),
            ordering_hash: delivery.header(ORDERING_KEY_HEADER).flatten().last().cloned(),
        }
    }

    /// Reads the keys of an entry or dead letter of `queue`. An unreadable one has none.
    pub(super) fn read(queue: &QueueName, body: &[u8]) -> Self {
        let Some(entry) = DecodedEntry::read(queue, body) else { return Self::default() };
        match entry.key_and_fingerprint {
            Some(_) => Self::new(&entry.delivery, body),
            None => Self::new(&with_key_and_address(entry.delivery, body), body),
        }
    }

    /// Returns the keys that are stored as they are.
    pub(super) fn plain(&self) -> impl Iterator<Item = &[u8]> {
        self.record_key.iter().chain(&self.ordering_key).map(|key| &**key)
    }
}

/// A record key or ordering key as an operator has written it. It has no `Debug`, because it is usually personal data.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct WantedKey {
    text: String,
    /// The bytes that the text can stand for: itself, a big-endian integer, or the digits after `0x`.
    encodings: Vec<Vec<u8>>,
    hashes: Vec<String>,
}

impl WantedKey {
    pub(super) fn new(text: &str) -> Self {
        let text = text.trim();
        let digits = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X"));
        let mut encodings = vec![text.as_bytes().to_vec()];
        encodings.extend(text.parse().map(|number: i32| number.to_be_bytes().to_vec()));
        encodings.extend(text.parse().map(|number: i64| number.to_be_bytes().to_vec()));
        encodings
            .extend(digits.filter(|digits| !digits.is_empty()).and_then(|digits| hex::decode(digits).ok()));
        let hashes = encodings.iter().map(|bytes| short_hash(bytes)).collect();
        Self { text: text.to_owned(), encodings, hashes }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    pub(super) fn needle(&self) -> Needle {
        Needle::new(&self.text)
    }

    /// A hash does not show that two keys differ only in case.
    pub(super) fn compare(&self, keys: &MessageKeys) -> KeyMatch {
        let is_wanted_hash = |stored: &Bytes| self.hashes.iter().any(|hash| stored == hash.as_bytes());
        if keys.ordering_hash.as_ref().is_some_and(is_wanted_hash) {
            return KeyMatch::Exact;
        }
        keys.plain().map(|key| self.compare_bytes(key)).max().unwrap_or_default()
    }

    fn compare_bytes(&self, key: &[u8]) -> KeyMatch {
        let text = serde_json::from_slice::<String>(key).map_or_else(|_| to_text(key), Cow::Owned);
        if text.trim() == self.text || self.encodings.iter().any(|bytes| bytes == key) {
            KeyMatch::Exact
        } else if fold_case(text.trim()) == fold_case(&self.text) {
            KeyMatch::OtherCase
        } else {
            KeyMatch::None
        }
    }
}
