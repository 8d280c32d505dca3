//! [`Disposition`], the result of processing a delivery. It tells the caller whether to settle the delivery with its
//! broker.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use crate::claim::Refusal;
use crate::dead_letter::{DeadLetterError, DeadLetterReason};
use crate::error::{StoreError, StoreErrorKind};
use crate::health::IssueText;
use crate::message::identify::{NoId, NotNow};
use crate::outcome::{Failed, Outcome};

/// The result of processing one delivery.
#[derive(Debug)]
#[must_use]
pub enum Disposition {
    /// Settle the delivery, because its outcome is durable. In [`Observe` and `Off`](crate::Mode), it only means that
    /// the handler succeeded or ignored the message.
    Settle(Settled),
    /// Don't settle the delivery. Process it again later.
    Later {
        /// Why it can't be finished now.
        why: Later,
        /// How long to wait before processing it again.
        retry_after: Duration,
    },
    /// Don't settle the delivery. Let the broker redeliver it, or process it again once the cause is fixed.
    Unsettled(Unsettled),
}

/// Why a delivery may be settled.
#[non_exhaustive]
pub enum Settled {
    /// The handler succeeded and its outcome is stored. In [`Observe`](crate::Mode::Observe), the outcome is stored
    /// only for the first message with a key.
    Ran {
        /// The handler's result, even if it is too large to be stored for duplicates.
        result: Option<Bytes>,
    },
    /// The message was handled or ignored without the store: in [`Off`](crate::Mode::Off), or in `Observe` without a
    /// message ID. A [skipped](crate::Tombstones::PassOver) tombstone also has this result.
    Passed {
        /// The handler's result.
        result: Option<Bytes>,
    },
    /// The handler ignored the message, and its key was released.
    Ignored,
    /// The message is a duplicate of one that was completed.
    Duplicate(Outcome),
    /// The message is a duplicate of one that was dead-lettered.
    FailedBefore(Failed),
    /// The message has just been dead-lettered.
    DeadLettered {
        /// The reason for the dead letter.
        reason: DeadLetterReason,
        /// Whether the handler ran for this delivery.
        ran: bool,
    },
}

/// Shows only the length of a result, because a result can contain data from the payload.
impl fmt::Debug for Settled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ran { result } => write!(f, "Ran({} bytes)", result.as_ref().map_or(0, Bytes::len)),
            Self::Passed { result } => write!(f, "Passed({} bytes)", result.as_ref().map_or(0, Bytes::len)),
            Self::Ignored => f.write_str("Ignored"),
            Self::Duplicate(outcome) => f.debug_tuple("Duplicate").field(outcome).finish(),
            Self::FailedBefore(failed) => f.debug_tuple("FailedBefore").field(failed).finish(),
            Self::DeadLettered { reason, ran } => {
                f.debug_struct("DeadLettered").field("reason", reason).field("ran", ran).finish()
            }
        }
    }
}

/// Why a delivery has to be processed again later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Later {
    /// A duplicate of the message is being handled.
    InProgress,
    /// The message failed or was postponed earlier, and its next attempt is not due yet.
    NotYet,
    /// The handler has just failed, and the message waits for its next attempt.
    Failed,
    /// The handler has just failed, and no attempt is counted. This happens in [`Observe` and `Off`](crate::Mode),
    /// which store no backoff either. `retry_after` is the delay that the handler requested, or zero, so your loop
    /// needs a backoff of its own.
    FailedUncharged,
}

/// Why a delivery stays unsettled.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Unsettled {
    /// The store failed.
    #[error("the store failed: {0}")]
    Store(#[source] StoreError),
    /// The lease expired while the handler was running.
    #[error("the lease was lost while the handler ran")]
    LeaseLost,
    /// The store refused the outcome, because the key was claimed again or removed in the meantime.
    #[error("the outcome was refused: {0}")]
    Refused(Refusal),
    /// The handler succeeded, but it is unknown whether its outcome was stored. The same applies to its writes in the
    /// outcome's transaction. Any other effect has happened.
    #[error("the handler is done, but it is not known whether its outcome was stored{}", cause(.0.as_ref()))]
    OutcomeUnknown(#[source] Option<StoreError>),
    /// The dead letter was not confirmed.
    #[error(transparent)]
    DeadLetter(DeadLetterError),
    /// The worker is shutting down, or the partition was revoked.
    #[error("the processing was cancelled")]
    Cancelled,
    /// The message has no ID, and [`MissingIdPolicy::Fail`](crate::MissingIdPolicy::Fail) is set.
    #[error("{0}")]
    NoId(#[source] NoId),
    /// The [ID lookup](crate::IdSource::lookup) is unavailable. Nothing was claimed.
    #[error("the message ID lookup is unavailable: {0}")]
    NoIdNow(NotNow),
}

/// Formats the cause inline, because logs and health issues show an error without its source.
fn cause(error: Option<&StoreError>) -> String {
    error.map(|error| format!(": {error}")).unwrap_or_default()
}

impl Unsettled {
    /// Returns whether the store may still have the claim, which must then be released.
    pub(crate) const fn leaves_claim(&self) -> bool {
        !matches!(self, Self::Refused(Refusal::Superseded | Refusal::TakenOver))
    }

    /// Whether a write that ended this way was neither accepted nor refused by the store, so that it can be sent again.
    ///
    /// A `Misuse` error counts as undecided, because its cause can be a revoked privilege or a changed password,
    /// which an administrator can fix.
    pub(crate) const fn is_undecided(&self) -> bool {
        match self {
            Self::LeaseLost | Self::OutcomeUnknown(None) => true,
            Self::Store(error) | Self::OutcomeUnknown(Some(error)) => {
                matches!(error.kind(), StoreErrorKind::Misuse)
            }
            _ => false,
        }
    }

    /// Returns whether the process must be restarted before it can process more messages.
    #[must_use]
    pub const fn is_fatal(&self) -> bool {
        match self {
            Self::Store(error) | Self::OutcomeUnknown(Some(error)) => error.is_fatal(),
            Self::NoId(_) => true,
            _ => false,
        }
    }
}

/// The errors of ID lookups and of dead-letter destinations can come from the user's code.
impl From<&Unsettled> for IssueText {
    fn from(unsettled: &Unsettled) -> Self {
        match unsettled {
            // A full outbox or job queue is no fault of the store.
            Unsettled::Store(error) if error.send_limit().is_some() => error.into(),
            Unsettled::Store(error) => Self::from("the store failed: ").then(error),
            Unsettled::OutcomeUnknown(Some(error)) => {
                Self::from(Unsettled::OutcomeUnknown(None).to_string()).then_detail(cause(Some(error)))
            }
            Unsettled::DeadLetter(error) if error.without_destination().is_none() => {
                Self::from("a dead letter can't be published").then_detail(format_args!(": {error}"))
            }
            Unsettled::NoIdNow(error) => {
                Self::from("the message ID lookup is unavailable").then_detail(format_args!(": {error}"))
            }
            Unsettled::NoId(no_id) => no_id.without_content().into(),
            own => own.to_string().into(),
        }
    }
}
