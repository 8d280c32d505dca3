//! [`Record`]: the state that a store persists for each key.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Fence, Stage, Token};
use crate::clock::Timestamp;
use crate::message::fingerprint::Fingerprint;
use crate::outcome::{FailReason, Failed, Outcome};

/// The retention of an [accepted](crate::store::queue::accept) key until it has an outcome: 200 years.
///
/// The worker that processes the key's queue entry also claims the key with this retention, and passes the real
/// retention only when it stores the outcome. Records therefore need no field that marks them as accepted, and older
/// workers can still read them.
pub const UNTIL_OUTCOME: Duration = Duration::from_secs(200 * 365 * 24 * 3600);

/// The stored state of a key. Durable stores write its serde form, so fields and variants may only be appended. After
/// such a change, a store must write a new format version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The operation's current phase.
    pub phase: Phase,
    /// The fingerprint of the first claim that had one.
    pub fingerprint: Option<Fingerprint>,
    /// The failures, interruptions and crashes of the current generation.
    pub counters: Counters,
    /// Identifies the current run of the operation, across all its attempts. It is the fencing token of the first
    /// claim, or of the last forced rerun.
    pub generation: Fence,
    /// The highest fencing token issued for this key.
    pub fence: Fence,
    /// When the generation began.
    pub first_at: Timestamp,
    /// When the record expires, unless a claim is live at that time.
    pub expires_at: Timestamp,
    /// The last claim that was ended by its owner. It lets the store recognize a retry of the request that ended it.
    pub ended: Option<Ended>,
}

/// The phase of an operation's life cycle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// A claim holds the key. Its lease may have expired.
    InProgress {
        /// The token of the claim.
        token: Token,
        /// When the lease expires.
        lease_until: Timestamp,
        /// Whether the owner runs the handler or publishes the dead letter.
        stage: Stage,
        /// Whether the handler has started under this claim.
        started: bool,
        /// Whether the handler runs in isolation in its process.
        alone: bool,
    },
    /// No claim holds the key.
    Released {
        /// The earliest time at which the key can be claimed.
        not_before: Timestamp,
    },
    /// The dead letter is pending after a permanent failure, and no claim holds the key.
    #[doc(alias = "DeadLetterPending")]
    Owed(FailReason),
    /// The operation has completed.
    Completed(Outcome),
    /// The operation has failed permanently, and its dead letter was published.
    Failed(Failed),
}

/// The counts of a key's unsuccessful attempts. They survive releases and restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// Retryable errors, panics, and attempts that exceeded the handler's time limit.
    pub failures: u32,
    /// Claims whose lease expired after the handler had started.
    pub interruptions: u32,
    /// Interruptions that happened while the handler ran in isolation.
    pub crashes: u32,
}

impl Counters {
    /// Returns the number of attempts that failed or were interrupted.
    #[must_use]
    pub const fn attempts(&self) -> u32 {
        self.failures.saturating_add(self.interruptions)
    }
}

/// A claim that was ended by its owner, and the transition that ended it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ended {
    /// The claim's token.
    pub token: Token,
    /// The claim's fencing token.
    pub fence: Fence,
    /// The transition that ended the claim.
    pub by: EndedBy,
}

/// The transition that ended a claim or its `Run` stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndedBy {
    /// The operation completed.
    Complete,
    /// The attempt failed with a retryable error.
    Retry,
    /// The operation failed permanently.
    #[doc(alias = "Permanent")]
    ForGood,
    /// The dead letter was published.
    DeadLettered,
    /// The claim was released.
    Release,
}

impl Record {
    /// Returns the name of the phase, as used in logs and gauges.
    #[must_use]
    pub const fn phase_name(&self) -> &'static str {
        match self.phase {
            Phase::InProgress { stage: Stage::Run, .. } => "in_progress",
            Phase::InProgress { stage: Stage::DeadLetter(_), .. } | Phase::Owed(_) => "owed",
            Phase::Released { .. } => "released",
            Phase::Completed(_) => "completed",
            Phase::Failed(_) => "failed",
        }
    }

    /// Returns whether a claim holds the key and its lease has not expired.
    #[must_use]
    pub fn is_live(&self, now: Timestamp) -> bool {
        matches!(self.phase, Phase::InProgress { lease_until, .. } if now < lease_until)
    }

    /// Returns whether a claim holds the key although its lease has expired.
    #[must_use]
    pub fn is_lapsed(&self, now: Timestamp) -> bool {
        matches!(self.phase, Phase::InProgress { lease_until, .. } if lease_until <= now)
    }

    /// Returns whether the key was [accepted](crate::store::queue::accept) and is waiting for its outcome.
    #[must_use]
    pub fn is_accepted(&self) -> bool {
        self.expires_at.since(self.first_at) >= UNTIL_OUTCOME
    }

    /// Returns whether the key was forced, and has been neither claimed nor accepted since.
    pub(crate) fn is_forced(&self) -> bool {
        // A claim leaves a key released only by a transition that sets `ended`.
        matches!(self.phase, Phase::Released { .. }) && self.ended.is_none() && !self.is_accepted()
    }

    /// Returns whether the record has expired and counts as absent. A record with a live claim never expires.
    #[must_use]
    pub fn is_expired(&self, now: Timestamp) -> bool {
        self.expires_at <= now && !self.is_live(now)
    }
}
