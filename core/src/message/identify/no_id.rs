//! Why a message has no usable id.

use super::NotNow;
use crate::message::id::{InvalidId, MAX_LEN};

/// Why a message has no usable id. It never repeats the id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NoId {
    /// No place held one.
    #[error("no message id was found in {looked_in}")]
    Missing {
        /// The places.
        looked_in: String,
    },
    /// A place held something that can't be an id. It is not passed over in silence: the next place could
    /// make another operation of it.
    #[error("the message id in {place} can't be used: {problem}")]
    Invalid {
        /// The place.
        place: String,
        /// What is wrong with it.
        problem: InvalidId,
    },
    /// A place held only a part of an id, or something that can't be read as one.
    #[error("the message id in {place} can't be read: {problem}")]
    Malformed {
        /// The place.
        place: String,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// The function that looks for one panicked on this message.
    #[error("the function that finds the message id panicked")]
    Panicked,
    /// A header is given more than once, with different values.
    #[error("the message id in {place} is given more than once, with different values")]
    Ambiguous {
        /// The place.
        place: String,
    },
    /// A look-up has not answered, and was not waited for. A worker waits: there this is no reason.
    #[error("the look-up of the message id has no answer now: {0}")]
    NotNow(NotNow),
    /// The payload may hold one, and is not what it was taken for.
    #[error("the payload can't be read: {problem} (its id was looked for in {looked_in})")]
    Unreadable {
        /// The places.
        looked_in: String,
        /// What it is instead, and where.
        problem: String,
    },
    /// It is a tombstone, and [these](crate::Tombstones) are not to run.
    #[error("it is a tombstone")]
    Tombstone,
}

/// What is wrong with the id in a place.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum IdError {
    Invalid(InvalidId),
    Malformed(&'static str),
    Unreadable(String),
    Panicked,
    Ambiguous,
}

impl IdError {
    /// Something is there, and it is empty.
    pub(crate) const EMPTY: Self = Self::Invalid(InvalidId::Empty { what: "message id", max: MAX_LEN });

    pub(super) fn into_no_id(self, place: String) -> NoId {
        match self {
            Self::Invalid(problem) => NoId::Invalid { place, problem },
            Self::Malformed(problem) => NoId::Malformed { place, problem },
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
