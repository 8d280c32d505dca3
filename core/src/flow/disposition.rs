//! What became of a delivery, and with that whether its broker may be told that it is done.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use crate::claim::Refusal;
use crate::dead_letter::{DeadLetterError, DeadLetterReason};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::identify::{NoId, NotNow};
use crate::outcome::{Failed, Outcome};

/// What became of one delivery.
#[derive(Debug)]
#[must_use]
pub enum Disposition {
    /// Settle it: what is said here is durable. Not so in [`Observe` and `Off`](crate::Mode): there it is what
    /// the handler said.
    Settle(Settled),
    /// Don't settle it; process it again.
    Later {
        /// Why not now.
        why: Later,
        /// After what time asking again makes sense.
        retry_after: Duration,
    },
    /// Don't settle it: the broker will deliver it again, or it is processed again when the cause is gone.
    Unsettled(Unsettled),
}

/// The answers that settle a delivery.
#[non_exhaustive]
pub enum Settled {
    /// The handler ran to its end, and its outcome is stored; in [`Observe`](crate::Mode::Observe) only if its
    /// message was the first of its key to come.
    Ran {
        /// What the handler returned, kept for the repeats or not.
        result: Option<Bytes>,
    },
    /// The handler ran to its end, or did not want it, and the store had no part in it: in the mode
    /// [`Off`](crate::Mode::Off), or in `Observe` without a message id. Or it is a tombstone that is
    /// [passed over](crate::Tombstones::PassOver).
    Passed {
        /// What the handler returned.
        result: Option<Bytes>,
    },
    /// The handler did not want it. The key is free.
    Ignored,
    /// It was done before.
    Duplicate(Outcome),
    /// It was given up before, and lies with the dead letters.
    FailedBefore(Failed),
    /// It lies with the dead letters now.
    DeadLettered {
        /// Why.
        reason: DeadLetterReason,
        /// Whether the handler ran in this very processing.
        ran: bool,
    },
}

/// A result can hold what the payload held: only its length is shown.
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

/// Why a delivery can't be answered now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Later {
    /// A copy of it is being handled.
    InProgress,
    /// It failed before and waits for its next attempt.
    NotYet,
    /// It has just failed, and waits for its next attempt.
    Failed,
    /// It has just failed in [`Observe` or `Off`](crate::Mode), where nothing is charged and no back-off kept:
    /// `retry_after` is what the handler asked for, or zero. Do what your loop does with a failed message, and
    /// don't spin.
    FailedUncharged,
}

/// Why a delivery stays unsettled.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Unsettled {
    /// The store failed.
    #[error("the store failed: {0}")]
    Store(#[source] StoreError),
    /// The lease ended while the handler ran.
    #[error("the lease was lost while the handler ran")]
    LeaseLost,
    /// The store refused the outcome: another claim was made meanwhile, or the key was forgotten.
    #[error("the outcome was refused: {0}")]
    Refused(Refusal),
    /// The handler is done, and it is not known whether its outcome was stored. What it wrote in the outcome's
    /// transaction shares that fate; any other effect has happened.
    #[error("the handler is done, but it is not known whether its outcome was stored{}", cause(.0.as_ref()))]
    OutcomeUnknown(#[source] Option<StoreError>),
    /// The dead letter was not confirmed.
    #[error(transparent)]
    DeadLetter(DeadLetterError),
    /// The worker stops, or the partition was taken away.
    #[error("the processing was cancelled")]
    Cancelled,
    /// It has no message id, and the policy is to stop.
    #[error("{0}")]
    NoId(#[source] NoId),
    /// Its message id is [looked up](crate::IdSource::lookup), and there is no answer now. Nothing was claimed.
    #[error("the look-up of the message id has no answer now: {0}")]
    NoIdNow(NotNow),
}

/// A log line and a worker's health show an error without its source.
fn cause(error: Option<&StoreError>) -> String {
    error.map(|error| format!(": {error}")).unwrap_or_default()
}

impl Unsettled {
    /// Whether the store can still have the claim, which must then be given back.
    pub(crate) const fn leaves_claim(&self) -> bool {
        !matches!(self, Self::Refused(Refusal::Superseded | Refusal::TakenOver))
    }

    /// Whether a write that ended this way was neither accepted nor refused by the store, so that it can be sent again.
    ///
    /// `Misuse` includes a revoked privilege and a changed password, which an administrator can fix.
    pub(crate) const fn is_undecided(&self) -> bool {
        match self {
            Self::LeaseLost | Self::OutcomeUnknown(None) => true,
            Self::Store(error) | Self::OutcomeUnknown(Some(error)) => {
                matches!(error.kind(), StoreErrorKind::Misuse)
            }
            _ => false,
        }
    }

    /// Whether processing more messages makes no sense until the process is started again.
    #[must_use]
    pub const fn is_fatal(&self) -> bool {
        match self {
            Self::Store(error) | Self::OutcomeUnknown(Some(error)) => error.is_fatal(),
            Self::NoId(_) => true,
            _ => false,
        }
    }
}
