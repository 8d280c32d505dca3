//! [`StoreError`] and [`InvalidSetting`], the two errors that every layer uses.

mod chain;
mod secrets;

use std::error::Error;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) use chain::{ELLIPSIS, without_middle};
pub use chain::{ErrorChain, MAX_REASON_LEN};
pub(crate) use secrets::without_secrets;

use crate::logs::escape::escaped;

/// The class of a store error, which tells the caller what to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StoreErrorKind {
    /// The store is unreachable or has failed temporarily. The call may or may not have been applied, so retry it
    /// with the same token.
    Unavailable,
    /// A limit is reached, which the message names. Nothing was written, and a later call may succeed.
    Full,
    /// The record of this key can't be read. It is left unchanged, and other keys are not affected.
    Undecodable,
    /// An earlier read or write failed, so the store can no longer guarantee durability. Restart the process.
    Poisoned,
    /// Another process or handle has the store's files open.
    Locked,
    /// The store's files are corrupt. They are neither changed nor deleted.
    Corrupt,
    /// The store has been closed.
    Closed,
    /// The call violates the store's contract, or the server refuses it, for example because a privilege is missing.
    Misuse,
}

/// An error from a store. It never means success or a duplicate, so the message must stay unsettled.
///
/// # Examples
///
/// ```
/// use einmal::{StoreError, StoreErrorKind};
///
/// let cause = std::io::Error::other("connection reset");
/// let error = StoreError::new(StoreErrorKind::Unavailable, "the query failed").with_source(cause);
/// assert!(error.is_retryable());
/// ```
#[derive(Clone)]
pub struct StoreError {
    kind: StoreErrorKind,
    message: String,
    /// The key or scope that the error concerns.
    subject: Option<Box<str>>,
    source: Option<Arc<dyn Error + Send + Sync>>,
    /// Set if the message, or an outer error, already says what to do.
    omits_advice: bool,
    is_conflict: bool,
    is_lock_timeout: bool,
    send_limit: Option<SendLimit>,
    max_write: Option<std::num::NonZeroU32>,
    fits_as_dead_letter: bool,
}

/// A limit on the messages that handlers send. The store itself still works when one is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendLimit {
    /// It stops every handler that can send.
    Outbox,
    /// It stops only the handlers that send to that queue.
    JobQueue,
}

impl StoreError {
    /// Creates an error. `message` should say what happened in one sentence.
    #[must_use]
    pub fn new(kind: StoreErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            subject: None,
            source: None,
            omits_advice: false,
            is_conflict: false,
            is_lock_timeout: false,
            send_limit: None,
            max_write: None,
            fits_as_dead_letter: false,
        }
    }

    /// Creates the error of a transaction that conflicts with another, such as a serialization failure. Its handler
    /// runs again, and that counts neither as an attempt nor as an outage. Its kind is `Unavailable`.
    ///
    /// # Examples
    ///
    /// ```
    /// let error = einmal::StoreError::conflict("could not serialize access");
    /// assert!(error.is_conflict() && error.is_retryable());
    /// ```
    #[must_use]
    pub fn conflict(message: impl Into<String>) -> Self {
        Self { is_conflict: true, ..Self::new(StoreErrorKind::Unavailable, message).without_advice() }
    }

    /// Returns whether this error is a [`conflict`](Self::conflict).
    #[must_use]
    pub const fn is_conflict(&self) -> bool {
        self.is_conflict
    }

    /// For `einmal-postgres`: creates the error of a handler's own statement that has not got a lock. Its kind is
    /// `Unavailable`.
    #[doc(hidden)]
    #[must_use]
    pub fn lock_timeout(message: impl Into<String>) -> Self {
        Self { is_lock_timeout: true, ..Self::new(StoreErrorKind::Unavailable, message) }
    }

    pub(crate) const fn is_lock_timeout(&self) -> bool {
        self.is_lock_timeout
    }

    /// For stores: returns an error of the same class whose `message` includes this one's, with its advice.
    #[doc(hidden)]
    #[must_use]
    pub fn reworded(&self, message: impl Into<String>) -> Self {
        let Self { kind, is_conflict, is_lock_timeout, .. } = *self;
        Self { is_conflict, is_lock_timeout, ..Self::new(kind, message).without_advice() }
    }

    pub(crate) const fn with_send_limit(mut self, limit: SendLimit) -> Self {
        self.send_limit = Some(limit);
        self
    }

    pub(crate) const fn send_limit(&self) -> Option<SendLimit> {
        self.send_limit
    }

    pub(crate) const fn is_job_limit(&self) -> bool {
        matches!(self.send_limit, Some(SendLimit::JobQueue))
    }

    /// Adds the key or scope that the error concerns.
    pub(crate) fn concerning(mut self, subject: &impl fmt::Display) -> Self {
        self.subject = Some(subject.to_string().into());
        self
    }

    /// Returns the error without the key or scope that it concerns, which come from a message.
    pub(crate) fn without_subject(&self) -> Self {
        Self { subject: None, ..self.clone() }
    }

    /// Adds the underlying error.
    #[must_use]
    pub fn with_source(mut self, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        self.source = Some(match source.into().downcast::<Self>() {
            Ok(cause) => Arc::new(Self { omits_advice: true, ..*cause }),
            Err(source) => source.into(),
        });
        self
    }

    /// Omits the standard advice, such as "try again", because the message has its own. The kind is unchanged.
    ///
    /// # Examples
    ///
    /// ```
    /// use einmal::{StoreError, StoreErrorKind};
    ///
    /// let error = StoreError::new(StoreErrorKind::Unavailable, "the log is off; turn it on").without_advice();
    /// assert_eq!(error.to_string(), "the log is off; turn it on");
    /// ```
    #[must_use]
    pub const fn without_advice(mut self) -> Self {
        self.omits_advice = true;
        self
    }

    #[cfg(any(feature = "sled", feature = "fjall"))]
    pub(crate) fn with_max_write(self, bytes: u64, fits_as_dead_letter: bool) -> Self {
        Self {
            max_write: u32::try_from(bytes).ok().and_then(std::num::NonZeroU32::new),
            fits_as_dead_letter,
            ..self
        }
    }

    /// If a write was refused only for its size, returns the largest size that the store takes now, and whether it has
    /// space for a dead letter of the refused size.
    pub(crate) fn max_write(&self) -> Option<(u64, bool)> {
        self.max_write.map(|bytes| (bytes.get().into(), self.fits_as_dead_letter))
    }

    /// Returns the message without the advice.
    #[cfg(any(feature = "sled", feature = "fjall"))]
    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    /// Returns the class of the error.
    #[must_use]
    pub const fn kind(&self) -> StoreErrorKind {
        self.kind
    }

    /// Returns whether the same call can succeed later.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        matches!(self.kind, StoreErrorKind::Unavailable | StoreErrorKind::Full)
    }

    /// Returns whether the store has failed permanently, so that its consumer must stop.
    #[must_use]
    pub const fn is_fatal(&self) -> bool {
        matches!(
            self.kind,
            StoreErrorKind::Poisoned
                | StoreErrorKind::Locked
                | StoreErrorKind::Corrupt
                | StoreErrorKind::Closed
        )
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", escaped(&self.message))?;
        if let Some(subject) = &self.subject {
            write!(f, " (at {subject})")?;
        }
        if self.omits_advice {
            return Ok(());
        }
        f.write_str(match self.kind {
            StoreErrorKind::Unavailable => "; try again",
            StoreErrorKind::Full => {
                "; raise the limit, wait for records to expire, or remove old IDs with `einmal expire`"
            }
            StoreErrorKind::Undecodable => "; the record is left as it is",
            StoreErrorKind::Poisoned => "; restart the process",
            StoreErrorKind::Locked => "; stop the other process first",
            StoreErrorKind::Corrupt => {
                "; nothing was deleted: restore a backup (of sled or fjall, into an empty directory), or recover \
                 the intact records with `einmal export`"
            }
            StoreErrorKind::Closed | StoreErrorKind::Misuse => "",
        })
    }
}

impl fmt::Debug for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StoreError({:?}: {self}", self.kind)?;
        if let Some(source) = &self.source {
            write!(f, ": {}", escaped(source))?;
        }
        f.write_str(")")
    }
}

impl Error for StoreError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.source.as_ref().map(|source| &**source as &(dyn Error + 'static))
    }
}

/// Returns the error for a call that timed out. The call may still have been applied.
pub(crate) fn timeout_error(limit: Duration) -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, format!("the store did not respond within {limit:?}"))
}

/// An invalid setting. It is reported when the component is built, before any message is processed.
///
/// # Examples
///
/// ```
/// use einmal::InvalidSetting;
///
/// let error = InvalidSetting::unless_within("prefetch", &0, 1..=1000).unwrap_err();
/// assert_eq!(error.field(), "prefetch");
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field} {problem}")]
pub struct InvalidSetting {
    field: &'static str,
    problem: String,
}

impl InvalidSetting {
    /// Creates an error for `field`. `problem` should name the limit, as in "must be at least 1 s, not 0 ns".
    #[must_use]
    pub fn new(field: &'static str, problem: impl Into<String>) -> Self {
        Self { field, problem: problem.into() }
    }

    /// Checks that `value` is within `bounds`, inclusive.
    ///
    /// # Errors
    /// When it is not. The error names the field, the bounds and the value.
    pub fn unless_within<T: PartialOrd + fmt::Debug>(
        field: &'static str,
        value: &T,
        bounds: RangeInclusive<T>,
    ) -> Result<(), Self> {
        if bounds.contains(value) {
            return Ok(());
        }
        let (low, high) = bounds.into_inner();
        Err(Self::new(field, format!("must be between {low:?} and {high:?}, not {value:?}")))
    }

    /// Returns the name of the setting.
    #[must_use]
    pub const fn field(&self) -> &'static str {
        self.field
    }
}

/// Shorthand for [`InvalidSetting::unless_within`].
pub(crate) fn within<T: PartialOrd + fmt::Debug>(
    field: &'static str,
    value: &T,
    bounds: RangeInclusive<T>,
) -> Result<(), InvalidSetting> {
    InvalidSetting::unless_within(field, value, bounds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_appears_only_on_the_outermost_error() {
        let disk = StoreError::new(StoreErrorKind::Unavailable, "the disk failed")
            .with_source(std::io::Error::other("no space left"));
        let store = StoreError::new(StoreErrorKind::Poisoned, "nothing is durable").with_source(disk);
        assert_eq!(store.to_string(), "nothing is durable; restart the process");
        let cause = store.source().unwrap();
        assert_eq!(cause.to_string(), "the disk failed");
        assert_eq!(cause.source().unwrap().to_string(), "no space left");
    }
}
