//! Claims: the exclusive right to run the handler for a key. This module defines a claim, its tokens, and the
//! requests and responses with which a store claims, updates, forgets and forces a key.
//!
//! [`state`] contains the state machine that defines how these requests change a key's [`Record`].

pub(crate) mod record;
pub mod state;

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::clock::Timestamp;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::DedupKey;

pub use crate::outcome::{FailReason, Failed, Outcome, StoredResult};
pub(crate) use record::UNTIL_OUTCOME;
pub use record::{Counters, Ended, EndedBy, Phase, Record};

/// A random value that identifies one claim. Every claim has a new token, which is reused only to retry a request
/// whose response was lost. A relay also uses a token to identify itself as the holder of shard leases.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Token([u8; 16]);

impl Token {
    /// Creates a unique token from 96 random bits and 32 bits that identify this process.
    #[must_use]
    pub fn random() -> Self {
        static PROCESS: std::sync::LazyLock<u32> = std::sync::LazyLock::new(rand::random);
        Self((rand::random::<u128>() << 32 | u128::from(*PROCESS)).to_be_bytes())
    }

    /// Returns the ID of the process that created the token, for display to operators.
    pub(crate) fn process(&self) -> String {
        let [.., a, b, c, d] = self.0;
        format!("{:08x}", u32::from_be_bytes([a, b, c, d]))
    }

    /// Creates a token from fixed bytes, for reproducible tests.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// Returns the token's bytes.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

/// Shows only a prefix, which is enough to distinguish claims in a log but not enough to write to the record.
impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, ..] = self.0;
        write!(f, "Token({a:02x}{b:02x}…)")
    }
}

/// A fencing token: a number that increases with each claim of a key. It never decreases, even after a restart or
/// after the key was forgotten, expired or forced to run again.
///
/// A downstream system that remembers the highest fencing token can refuse an owner that has lost its claim. Do not
/// include the token in an idempotency key, because that key must be the same on every attempt.
#[doc(alias = "FencingToken")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Fence(u64);

impl Fence {
    /// Creates a fencing token from its number.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Returns the token's number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }

    #[must_use]
    pub(crate) const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// The durations and limits that apply to a claim. They are sent with each request, so a store has no policy of its
/// own. [`Policy`](crate::Policy) creates and validates them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules {
    /// How long a claim remains valid without renewal.
    pub lease: Duration,
    /// How long a store retains an outcome, or an unfinished record after its last update.
    pub retention: Duration,
    /// The number of failures at which an operation fails permanently.
    pub max_failures: u32,
    /// The number of crashes at which an operation fails permanently.
    pub max_crashes: u32,
    /// The maximum delay before a released key can be claimed again.
    pub max_delay: Duration,
    /// The maximum size of a stored result, in bytes. A store may have a lower limit.
    pub max_result: usize,
}

/// The stage of a claim: whether its owner runs the handler or publishes the dead letter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The owner runs the handler.
    Run,
    /// The operation has failed permanently for this reason. The owner publishes the dead letter and does not run the
    /// handler.
    DeadLetter(FailReason),
}

/// A request to claim a key.
///
/// # Examples
///
/// ```
/// use einmal::claim::{ClaimAnswer, ClaimRequest, Token};
/// use einmal::{DedupKey, DedupStore, MemoryStore, MessageId, Policy, Scope};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let key = DedupKey::new(Scope::new("billing")?, MessageId::new("invoice-4711")?);
/// let rules = Policy::default().rules();
/// let request =
///     ClaimRequest { key, token: Token::random(), fingerprint: None, rules, started: true, group: None };
/// let responses = MemoryStore::default().claim_many(vec![request]).await;
/// assert!(matches!(responses[..], [Ok(ClaimAnswer::Acquired(_))]));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimRequest {
    /// The key to claim.
    pub key: DedupKey,
    /// Identifies the claim. A retry of the same request carries the same token.
    pub token: Token,
    /// The fingerprint of the message's content. `None` disables the conflict check.
    pub fingerprint: Option<Fingerprint>,
    /// The durations and limits that apply to the claim.
    pub rules: Rules,
    /// Whether the handler starts as soon as the claim is acquired, which saves a separate [`Transition::Started`]. A
    /// claim that must run [in isolation](Claim::alone) still needs that transition, because it first waits for the
    /// other handlers.
    pub started: bool,
    /// The request's group. Requests of one batch that have the same group number are processed in order. Once one of
    /// them has to wait, fails, or acquires a pending dead letter, the rest get [`ClaimAnswer::Behind`].
    pub group: Option<u32>,
}

/// An acquired claim. Every later write to the key must present it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The claimed key.
    pub key: DedupKey,
    /// Identifies this claim.
    pub token: Token,
    /// The fencing token of this claim.
    pub fence: Fence,
    /// Identifies this run of the operation, across all its attempts. It is the fencing token of the first claim, or
    /// of the last forced rerun.
    pub generation: Fence,
    /// Whether the owner runs the handler or publishes the dead letter.
    pub stage: Stage,
    /// The key's earlier failures, interruptions and crashes.
    pub counters: Counters,
    /// Whether an earlier attempt was interrupted after it had started, so that its effect may have happened.
    pub interrupted: bool,
    /// Whether the handler must run in isolation, with no other handler running in its process, because this key has
    /// been interrupted repeatedly.
    #[doc(alias = "isolated")]
    pub alone: bool,
    /// When the operation was first claimed, in the store's time.
    pub first_at: Timestamp,
    /// The durations and limits that the key was claimed with.
    pub rules: Rules,
}

impl Claim {
    /// Returns the number of this attempt, starting at 1.
    #[must_use]
    pub const fn attempt(&self) -> u32 {
        self.counters.attempts().saturating_add(1)
    }
}

/// The response to a [`ClaimRequest`].
#[doc(alias = "ClaimResponse")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClaimAnswer {
    /// The caller owns the key until the lease expires.
    Acquired(Claim),
    /// Another claim is live. Its handler may still fail, so the caller must retry instead of settling the message.
    InProgress {
        /// The time until the owner's lease expires, unless it is renewed. It is above zero and at most the request's
        /// lease.
        retry_after: Duration,
    },
    /// The operation has already completed.
    Completed(Outcome),
    /// The operation has already failed permanently, and its dead letter was published.
    Failed(Failed),
    /// The key is known with a different fingerprint, so the message is not a duplicate.
    Conflict,
    /// The operation is backing off before its next attempt.
    NotYet {
        /// When the key can be claimed again, in the store's time.
        until: Timestamp,
        /// The time remaining until then.
        retry_after: Duration,
    },
    /// The request was skipped, because an earlier request of its [group](ClaimRequest::group) stopped that group.
    /// The key was not read.
    Behind,
}

/// A request to apply a state transition to a claimed key. This is a write to the store, and does not settle a
/// message with the broker.
///
/// # Examples
///
/// ```
/// use einmal::claim::{Claim, SettleRequest, Transition};
///
/// fn complete(claim: Claim, receipt: String) -> SettleRequest {
///     SettleRequest { claim, verb: Transition::Complete { result: Some(receipt.into()) }, group: None }
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettleRequest {
    /// The caller's claim.
    pub claim: Claim,
    /// The transition to apply.
    pub verb: Transition,
    /// The request's group. Requests of one batch that have the same group number are processed in order. Once one of
    /// them is not applied, the rest get [`Refusal::Behind`].
    pub group: Option<u32>,
}

/// A state transition that the owner of a claim can request.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transition {
    /// The handler is about to run. From now on, an expired lease counts as an interruption.
    Started,
    /// Renew the lease.
    Renew,
    /// The operation has completed.
    Complete {
        /// The result that is replayed to duplicates.
        result: Option<Bytes>,
    },
    /// The attempt failed.
    Fail(Failing),
    /// The pending dead letter has been published.
    DeadLettered,
    /// Release the claim without counting an attempt.
    Release {
        /// How long the key cannot be claimed. It is capped at [`Rules::max_delay`].
        delay: Duration,
    },
}

/// The kind of failure: retryable or permanent.
#[doc(alias = "FailureKind")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failing {
    /// A retryable failure. It counts as an attempt, and at the limit the operation fails permanently.
    Retry {
        /// How long the key cannot be claimed. It is capped at [`Rules::max_delay`].
        delay: Duration,
    },
    /// A permanent failure, with its reason.
    #[doc(alias = "Permanent")]
    ForGood(FailReason),
}

impl fmt::Debug for Transition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Started => f.write_str("Started"),
            Self::Renew => f.write_str("Renew"),
            Self::Complete { result } => {
                write!(f, "Complete({} bytes)", result.as_ref().map_or(0, Bytes::len))
            }
            Self::Fail(failing) => write!(f, "Fail({failing:?})"),
            Self::DeadLettered => f.write_str("DeadLettered"),
            Self::Release { delay } => write!(f, "Release({delay:?})"),
        }
    }
}

/// The response to a [`SettleRequest`].
#[doc(alias = "SettleResponse")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SettleAnswer {
    /// The transition was applied, either now or when the same request was first sent.
    Applied(Standing),
    /// The record was not changed.
    Refused(Refusal),
}

/// The state of a key after a transition was applied.
#[doc(alias = "KeyState")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// The claim is still held, and its lease has been renewed.
    Held,
    /// The operation has completed.
    Completed,
    /// The claim was released. The key can be claimed again after a delay.
    Released {
        /// When the key can be claimed again, in the store's time.
        until: Timestamp,
        /// The time remaining until then.
        retry_after: Duration,
    },
    /// The dead letter is pending after a permanent failure. The same claim still holds the key, so that its owner
    /// can publish the dead letter.
    #[doc(alias = "DeadLetterPending")]
    Owed(FailReason),
    /// The dead letter is pending after a permanent failure, and the claim has been released.
    OwedUnclaimed(FailReason),
    /// The operation has failed permanently, and its dead letter was published.
    DeadLettered,
}

/// The reason why a transition was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Refusal {
    /// The record was forgotten, has expired, or belongs to a later [generation](Claim::generation).
    Superseded,
    /// A later claim of the same operation has taken over the key.
    TakenOver,
    /// The claim has already ended in another way, or its stage does not allow the transition.
    AlreadyEnded,
    /// The request was skipped, because an earlier request of its [group](SettleRequest::group) was not applied. The
    /// key was not read.
    Behind,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Superseded => "superseded",
            Self::TakenOver => "taken over",
            Self::AlreadyEnded => "already ended",
            Self::Behind => "behind",
        })
    }
}

/// The response to a request to forget a key, that is, to delete its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForgetAnswer {
    /// The record was removed. The next delivery is a new operation.
    Forgotten,
    /// The key had no record.
    Absent,
    /// Refused, because a claim is live and its handler may be running.
    RefusedLive,
    /// Refused, because the key's dead letter is still pending.
    RefusedOwed,
}

/// The response to a request to force an operation to run again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForceAnswer {
    /// The key was reset. The next claim runs the operation as this new [generation](Claim::generation), with its
    /// counters at zero.
    Forced(Fence),
    /// The key has no record, so the next delivery runs anyway.
    Absent,
    /// Refused, because a claim is live and its handler may be running.
    RefusedLive,
}
