//! The errors for a message that has no usable ID.

use std::sync::Arc;

use super::NotNow;
use crate::logs::escape::escaped;
use crate::message::id::{InvalidId, MAX_LEN};

/// The reason why a message has no usable ID. The error never includes the ID.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NoId {
    /// No source contained an ID.
    #[error("no message id was found in {looked_in}")]
    Missing {
        /// The sources that were tried.
        looked_in: String,
    },
    /// A source contained an invalid ID. Later sources are not tried, because they could identify the message as a
    /// different operation.
    #[error("the message id in {place} can't be used: {problem}")]
    Invalid {
        /// The source that contained the ID.
        place: String,
        /// Why the ID is invalid.
        problem: InvalidId,
    },
    /// A source contained only part of an ID, or a value that cannot be parsed as an ID.
    #[error("the message id in {place} can't be read: {problem}")]
    Malformed {
        /// The source that contained the value.
        place: String,
        /// Why the value cannot be parsed.
        problem: &'static str,
    },
    /// The user's ID function panicked on this message.
    #[error("the function that finds the message id panicked")]
    Panicked,
    /// A header appears more than once, with different values.
    #[error("the message id in {place} is given more than once, with different values")]
    Ambiguous {
        /// The source that contained the conflicting values.
        place: String,
    },
    /// A lookup failed temporarily or has not completed, and the caller did not wait. A worker waits instead of
    /// reporting this error.
    #[error("the message ID lookup is unavailable: {0}")]
    NotNow(NotNow),
    /// The payload may contain the ID, but is not in the expected format.
    #[error("the payload can't be read: {}", escaped(.problem))]
    Unreadable {
        /// The sources that were tried.
        looked_in: String,
        /// The payload's actual format, or the parse error and its location.
        problem: String,
    },
    /// The message is a tombstone, and the [tombstone policy](crate::Tombstones) or the format does not run it.
    #[error("the message is a tombstone")]
    Tombstone,
    /// The consumer's [format](crate::format) has found no event in the message, or its router skips the message.
    #[error("the consumer's format skips the message")]
    Skipped,
}

impl NoId {
    /// For health issues: describes the problem without the errors of the user's decoders, which can quote the payload.
    #[doc(hidden)]
    #[must_use]
    pub fn without_content(&self) -> String {
        match self {
            Self::Unreadable { .. } => "the payload can't be read".to_owned(),
            Self::NotNow(_) => "the message ID lookup is unavailable".to_owned(),
            own => own.to_string(),
        }
    }
}

impl NoId {
    /// Returns whether no ID was found, as opposed to one that is incomplete or invalid.
    pub(super) const fn is_absence(&self) -> bool {
        matches!(
            self,
            Self::Missing { .. }
                | Self::Unreadable { .. }
                | Self::Invalid { problem: InvalidId::Empty { .. }, .. }
        )
    }

    /// Adds advice on the setting that would find an ID.
    pub(super) fn with_hint(mut self, hint: Option<&'static str>) -> Self {
        match (&mut self, hint) {
            (Self::Missing { looked_in: text } | Self::Unreadable { problem: text, .. }, Some(hint))
                if !text.contains(".format(") =>
            {
                text.extend(["; ", hint]);
            }
            (Self::Malformed { problem, .. }, Some(hint)) if problem.contains("batch") => *problem = hint,
            _ => {}
        }
        self
    }
}

/// An error from a single ID source. It becomes a [`NoId`] once the source's name is added.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum IdError {
    Invalid(InvalidId),
    Malformed(&'static str),
    /// This field of an ID with several fields has no usable value.
    InField(Arc<str>, Box<Self>),
    Unreadable(String),
    Panicked,
    Ambiguous,
}

impl IdError {
    /// The ID is present but empty.
    pub(crate) const EMPTY: Self = Self::Invalid(InvalidId::Empty { what: "message id", max: MAX_LEN });

    pub(super) fn into_no_id(self, place: String) -> NoId {
        match self {
            Self::Invalid(problem) => NoId::Invalid { place, problem },
            Self::Malformed(problem) => NoId::Malformed { place, problem },
            Self::InField(pointer, error) => error.into_no_id(format!("{place} at {pointer:?}")),
            Self::Unreadable(problem) => NoId::Unreadable { looked_in: place, problem },
            Self::Panicked => NoId::Panicked,
            Self::Ambiguous => NoId::Ambiguous { place },
        }
    }
}

impl From<InvalidId> for IdError {
    fn from(problem: InvalidId) -> Self {
        Self::Invalid(problem)
    }
}
