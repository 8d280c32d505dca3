//! Filters dead letters by record key and payload. These conditions are not in [`Filter`](super::Filter), because
//! that is written to the audit log.

use std::fmt;
use std::sync::Arc;

use super::record_key::{KeyMatch, MessageKeys, WantedKey};
use super::spelling::{Found, Needle};
use super::{DeadLetterInfo, Operator};
use crate::store::queue::QueueName;

/// Conditions on a dead letter's message, for [`Operator::matching`]. They are not indexed, and are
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
    record_key: Option<WantedKey>,
    payload: Option<Needle>,
}

impl fmt::Debug for ContentFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ContentFilter").finish_non_exhaustive()
    }
}

impl ContentFilter {
    /// Requires this whole [record key](crate::Delivery::key) or [ordering key](crate::Delivery::ordering_key), with
    /// its case. It may be stored as a JSON string or a big-endian integer. Write other binary keys in hexadecimal, as
    /// `0x…`.
    pub fn record_key(self, key: &str) -> Self {
        Self { record_key: Some(WantedKey::new(key)), ..self }
    }

    /// Requires this text in the payload, ignoring case. It is also found in UTF-16, Latin-1 and Base64, and with the escapes of JSON,
    /// URLs and XML. An empty text matches nothing.
    pub fn payload_contains(self, text: &str) -> Self {
        Self { payload: Some(Needle::new(text)), ..self }
    }

    fn matches_keys(&self, keys: impl FnOnce() -> MessageKeys) -> bool {
        self.record_key.as_ref().is_none_or(|wanted| wanted.compare(&keys()) == KeyMatch::Exact)
    }

    fn matches(&self, dead_letter: &DeadLetterInfo) -> bool {
        let Some(delivery) = &dead_letter.delivery else { return false };
        let has_text =
            |text: &Needle| delivery.payload().is_some_and(|bytes| text.find(bytes) != Found::Nowhere);
        self.matches_keys(|| dead_letter.keys.clone()) && self.payload.as_ref().is_none_or(has_text)
    }

    pub(super) fn needles(&self) -> impl Iterator<Item = Needle> {
        self.record_key.iter().map(WantedKey::needle).chain(self.payload.clone())
    }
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
        self.content.as_ref().is_none_or(|content| content.matches_keys(|| MessageKeys::read(queue, body)))
    }
}
