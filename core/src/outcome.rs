//! The stored outcome of an operation: an [`Outcome`] if it completed, or [`Failed`] if it failed permanently.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::clock::Timestamp;
use crate::error::MAX_REASON_LEN;

/// The explanations for three failure reasons of Einmal's own. They are stored as text instead of as
/// [`FailReason`] variants. The texts are part of the stored format.
pub(crate) const CANCELLED: &str = "cancelled on request";
const INTERRUPTED: &str = "interrupted: outcome unknown";
/// This is a stored format.
pub(crate) const EXPIRED: &str = "expired: its time to live has ended";
const BY_OPERATOR: &str = "by ";
const LATE: &str = "late: older than the retention";
/// The explanations of a message that has reached its deadline. They are a stored format too, because 0.1.10 can't read
/// a new variant.
pub(crate) const UNAVAILABLE_TOO_LONG: &str = "a dependency was unavailable for longer than `max_age`";
pub(crate) const SNOOZED_TOO_LONG: &str = "snoozed for longer than `max_age`";
pub(crate) const NO_CONSUMER_IN_TIME: &str =
    "no consumer of its topic or queue has finished it before its deadline";

/// The outcome of an operation whose handler completed successfully.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The handler's result, which is replayed to duplicates.
    pub result: StoredResult,
    /// When the outcome was stored, in the store's time.
    pub at: Timestamp,
    /// The number of the successful attempt, starting at 1.
    pub attempt: u32,
}

/// A handler's result as the store holds it for duplicates.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoredResult {
    /// The handler returned no result.
    None,
    /// The result was stored.
    #[doc(alias = "Stored")]
    Kept(Bytes),
    /// The result was too large for the store or for [`Rules::max_result`](crate::claim::Rules::max_result). The
    /// operation has completed and does not run again, but duplicates get no result.
    #[doc(alias = "TooLarge")]
    NotKept {
        /// The size of the result, in bytes.
        len: u64,
    },
}

impl StoredResult {
    /// Wraps `result`, or records only its length if it is longer than `max` bytes.
    #[must_use]
    pub fn within(result: Option<Bytes>, max: usize) -> Self {
        match result {
            None => Self::None,
            Some(bytes) if bytes.len() > max => Self::NotKept { len: bytes.len() as u64 },
            Some(bytes) => Self::Kept(bytes),
        }
    }

    /// Returns the result's bytes, if they were stored.
    #[must_use]
    pub const fn bytes(&self) -> Option<&Bytes> {
        match self {
            Self::Kept(bytes) => Some(bytes),
            Self::None | Self::NotKept { .. } => None,
        }
    }
}

/// Shows only the length, because a result can contain data from the payload.
impl fmt::Debug for StoredResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("None"),
            Self::Kept(bytes) => write!(f, "Kept({} bytes)", bytes.len()),
            Self::NotKept { len } => write!(f, "NotKept({len} bytes)"),
        }
    }
}

/// The outcome of an operation that failed permanently and whose message was dead-lettered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failed {
    /// Why the operation failed.
    pub reason: FailReason,
    /// When the dead letter was recorded as published, in the store's time.
    pub at: Timestamp,
    /// The number of attempts that were made.
    pub attempts: u32,
}

/// The reason why an operation failed permanently.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum FailReason {
    /// The number of retryable failures reached the limit.
    Attempts,
    /// The process crashed each time that the handler ran in isolation.
    CrashLoop,
    /// The handler rejected the message, with this explanation.
    Rejected(String),
    /// The handler or an operator parked the message for manual review, with this explanation. This also holds a
    /// message that has waited until its deadline, whose [code](Self::code) is `too_old`.
    Parked(String),
}

impl FailReason {
    /// Returns the code that identifies the reason in metrics and dead letters.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Attempts => "attempts",
            Self::CrashLoop => "crash_loop",
            Self::Rejected(_) => "rejected",
            Self::Parked(_) if self.is_too_old() => "too_old",
            Self::Parked(_) => "parked",
        }
    }

    /// Returns whether the message has waited until its deadline.
    pub(crate) const fn is_too_old(&self) -> bool {
        let Self::Parked(text) = self else { return false };
        // `==` on strings is not available in a `const fn`.
        let text = text.as_str();
        text.eq_ignore_ascii_case(UNAVAILABLE_TOO_LONG)
            || text.eq_ignore_ascii_case(SNOOZED_TOO_LONG)
            || text.eq_ignore_ascii_case(NO_CONSUMER_IN_TIME)
    }

    /// Returns the explanation of a rejected or parked message.
    #[must_use]
    pub fn detail(&self) -> Option<&str> {
        match self {
            Self::Rejected(message) | Self::Parked(message) => Some(message),
            Self::Attempts | Self::CrashLoop => None,
        }
    }

    /// Returns the reason that a store records for a job that was cancelled before it had any effect.
    #[must_use]
    pub fn cancelled() -> Self {
        Self::Rejected(CANCELLED.to_owned())
    }

    pub(crate) fn interrupted() -> Self {
        Self::Parked(INTERRUPTED.to_owned())
    }

    pub(crate) fn by_operator(who: &str, why: &str) -> Self {
        Self::Parked(format!("{BY_OPERATOR}{who}: {why}").trim_end_matches([':', ' ']).replace('\0', " "))
    }

    /// Capitalizes a `reason` that would otherwise pass for an operator's.
    pub(crate) fn by_handler(reason: String) -> Self {
        Self::Parked(reason.strip_prefix(BY_OPERATOR).map(|rest| format!("By {rest}")).unwrap_or(reason))
    }

    /// Recognizes the text of [`by_operator`](Self::by_operator).
    pub(crate) fn is_by_operator(&self) -> bool {
        matches!(self, Self::Parked(text) if text.starts_with(BY_OPERATOR))
    }

    /// Returns whether the message is still meant to run, as opposed to being cancelled, expired or skipped.
    pub(crate) fn may_hold_key(&self) -> bool {
        let is_expired = matches!(self, Self::Parked(text) if text == EXPIRED);
        !is_expired && !self.is_by_operator() && *self != Self::cancelled()
    }

    pub(crate) fn late() -> Self {
        Self::Parked(LATE.to_owned())
    }

    /// Truncates the explanation to [`MAX_REASON_LEN`] bytes, as a store does.
    #[doc(alias = "truncate")]
    #[must_use]
    pub fn cut(self) -> Self {
        match self {
            Self::Rejected(message) => Self::Rejected(truncate_reason(message)),
            Self::Parked(message) => Self::Parked(truncate_reason(message)),
            other => other,
        }
    }
}

impl fmt::Display for FailReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.detail() {
            Some(message) => write!(f, "{}: {}", self.code(), message.escape_debug()),
            None => f.write_str(self.code()),
        }
    }
}

/// Truncates `message` to [`MAX_REASON_LEN`] bytes, at a character boundary.
pub(crate) fn truncate_reason(mut message: String) -> String {
    if message.len() > MAX_REASON_LEN {
        let boundary = (0..=MAX_REASON_LEN).rev().find(|index| message.is_char_boundary(*index));
        message.truncate(boundary.unwrap_or_default());
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_reasons_are_truncated_at_a_character_boundary() {
        let FailReason::Rejected(message) = FailReason::Rejected("ä".repeat(400)).cut() else {
            unreachable!()
        };
        assert_eq!(message.len(), MAX_REASON_LEN);
        let FailReason::Parked(message) = FailReason::Parked(format!("x{}", "ä".repeat(400))).cut() else {
            unreachable!()
        };
        assert_eq!(message.len(), MAX_REASON_LEN - 1);
    }

    #[test]
    fn oversized_result_is_not_stored_and_debug_shows_only_length() {
        let kept = StoredResult::within(Some(Bytes::from_static(b"pin")), 3);
        assert_eq!(format!("{kept:?}"), "Kept(3 bytes)");
        assert_eq!(
            StoredResult::within(Some(Bytes::from_static(b"pins")), 3),
            StoredResult::NotKept { len: 4 }
        );
    }
}
