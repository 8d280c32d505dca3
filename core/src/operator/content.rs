//! Filters dead letters by record key and payload. These conditions are not in [`Filter`](super::Filter), because
//! that is written to the audit log.

use std::fmt;
use std::sync::Arc;

use super::spelling::{Found, Needle};
use super::{DeadLetterInfo, Operator};
use crate::message::delivery::Delivery;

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
    pub fn record_key(self, key: &str) -> Self {
        Self { record_key: Some(Needle::new(key)), ..self }
    }

    /// Requires this text in the payload. It is also found in UTF-16, Latin-1 and Base64, and with the escapes of JSON,
    /// URLs and XML. An empty text matches nothing.
    pub fn payload_contains(self, text: &str) -> Self {
        Self { payload: Some(Needle::new(text)), ..self }
    }

    fn matches(&self, delivery: &Delivery) -> bool {
        let has_key = |wanted: &Needle| delivery.key().is_some_and(|key| wanted.is_key(key));
        let has_text =
            |text: &Needle| delivery.payload().is_some_and(|bytes| text.find(bytes) != Found::Nowhere);
        self.record_key.as_ref().is_none_or(has_key) && self.payload.as_ref().is_none_or(has_text)
    }

    pub(super) fn needles(&self) -> impl Iterator<Item = &Needle> {
        self.record_key.iter().chain(&self.payload)
    }
}

impl Operator {
    /// Returns an operator that lists, groups and selects only the dead letters that also match `content`.
    #[must_use]
    pub fn matching(&self, content: ContentFilter) -> Self {
        Self { content: (content != ContentFilter::default()).then(|| Arc::new(content)), ..self.clone() }
    }

    pub(super) fn matches_content(&self, dead_letter: &DeadLetterInfo) -> bool {
        let delivery = dead_letter.delivery.as_ref();
        self.content.as_ref().is_none_or(|content| delivery.is_some_and(|delivery| content.matches(delivery)))
    }
}
