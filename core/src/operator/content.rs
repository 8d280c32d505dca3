//! Filters dead letters by record key and payload. These conditions are not in [`Filter`](super::Filter), because
//! that is written to the audit log.

use std::fmt;
use std::sync::Arc;

use super::dead_letters::with_key_and_address;
use super::spelling::{Found, Needle};
use super::{DeadLetterInfo, Operator};
use crate::message::delivery::Delivery;
use crate::message::format::{ORDERING_KEY_HEADER, short_hash};
use crate::outbox::Content;
use crate::queue_format::DecodedEntry;
use crate::store::queue::QueueName;

/// Conditions on a dead letter's message, for [`Operator::matching`]. They ignore case, are not indexed, and are
/// written neither to the audit log nor by `Debug`.
///
/// # Examples
///
/// ```
/// use einmal::operator::{ContentFilter, Filter, Operator, OperatorError};
///
/// # async fn example(operator: Operator) -> Result<(), OperatorError> {
/// let content = ContentFilter::default().payload_contains("ada@example.com");
/// let selection = operator.matching(content).select(&Filter::default()).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct ContentFilter {
    record_key: Option<Needle>,
    /// The hash of that key. An ordering key from a field or a format is stored only in this form.
    key_hash: Option<String>,
    /// That key as it was given, if its case must always match.
    exact_key: Option<String>,
    payload: Option<Needle>,
}

impl fmt::Debug for ContentFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ContentFilter").finish_non_exhaustive()
    }
}

impl ContentFilter {
    /// Requires this whole [record key](Delivery::key), which may be stored as a JSON string or a big-endian integer.
    /// Write other binary keys in hexadecimal, as `0x…`.
    ///
    /// A message also matches if this is its [ordering key](Delivery::ordering_key). If that key comes from a field or
    /// a format, its case must match.
    pub fn record_key(self, key: &str) -> Self {
        Self { record_key: Some(Needle::new(key)), key_hash: Some(short_hash(key.trim().as_bytes())), ..self }
    }

    /// Like [`record_key`](Self::record_key), but with its case, as workers compare ordering keys.
    pub(super) fn exact_key(self, key: &str) -> Self {
        Self { exact_key: Some(key.trim().to_owned()), ..self.record_key(key) }
    }

    /// Requires this text in the payload. It is also found in UTF-16, Latin-1 and Base64, and with the escapes of JSON,
    /// URLs and XML. An empty text matches nothing.
    pub fn payload_contains(self, text: &str) -> Self {
        Self { payload: Some(Needle::new(text)), ..self }
    }

    /// `order_hash` is the [`outbox_order_hash`] of an outbox message.
    fn matches_key(&self, delivery: &Delivery, order_hash: Option<&str>) -> bool {
        let (Some(wanted), Some(hash)) = (&self.record_key, &self.key_hash) else { return true };
        delivery.key().is_some_and(|key| wanted.is_key(key) && !self.has_other_case(key))
            || delivery.header(ORDERING_KEY_HEADER).flatten().any(|value| value == hash.as_bytes())
            || order_hash == Some(hash.as_str())
    }

    fn has_other_case(&self, key: &[u8]) -> bool {
        let Some(exact) = &self.exact_key else { return false };
        let text = String::from_utf8_lossy(key);
        // The key may be stored as a JSON string.
        let text = text.trim().trim_matches('"');
        text != exact && text.to_lowercase() == exact.to_lowercase()
    }

    fn matches(&self, dead_letter: &DeadLetterInfo) -> bool {
        let Some(delivery) = &dead_letter.delivery else { return false };
        let has_text =
            |text: &Needle| delivery.payload().is_some_and(|bytes| text.find(bytes) != Found::Nowhere);
        self.matches_key(delivery, dead_letter.outbox_order_hash.as_deref())
            && self.payload.as_ref().is_none_or(has_text)
    }

    pub(super) fn needles(&self) -> impl Iterator<Item = &Needle> {
        self.record_key.iter().chain(&self.payload)
    }
}

/// Returns the hash of the ordering key of the outbox message in `body`, which can differ from its record key.
pub(super) fn outbox_order_hash(body: &[u8]) -> Option<String> {
    Some(short_hash(&Content::decode(body)?.ordering_key?))
}

impl Operator {
    /// Returns an operator that lists, groups and selects only the dead letters that also match `content`. The key in
    /// `content` also narrows its lists of [entries](Self::entries).
    #[must_use]
    pub fn matching(&self, content: ContentFilter) -> Self {
        Self { content: (content != ContentFilter::default()).then(|| Arc::new(content)), ..self.clone() }
    }

    pub(super) fn searches_payloads(&self) -> bool {
        self.content.as_ref().is_some_and(|content| content.payload.is_some())
    }

    pub(super) fn matches_content(&self, dead_letter: &DeadLetterInfo) -> bool {
        self.content.as_ref().is_none_or(|content| content.matches(dead_letter))
    }

    /// Returns whether the entry of `queue` with this `body` has the wanted key, or no key is wanted.
    pub(super) fn matches_entry(&self, queue: &QueueName, body: &[u8]) -> bool {
        let Some(content) = self.content.as_ref().filter(|content| content.record_key.is_some()) else {
            return true;
        };
        let Some(entry) = DecodedEntry::read(queue, body) else { return false };
        if entry.key_and_fingerprint.is_some() {
            return content.matches_key(&entry.delivery, None);
        }
        let outgoing = with_key_and_address(entry.delivery, body);
        content.matches_key(&outgoing, outbox_order_hash(body).as_deref())
    }
}
