//! The format of a step's value, which is opaque to stores: a version byte, a header, and the result as JSON.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::steps::StoredStep;
use crate::claim::Claim;
use crate::clock::Timestamp;
use crate::message::fingerprint::Fingerprint;
use crate::outcome::FailReason;

const VERSION: u8 = 1;
/// A claim numbers its writes from here if it stores a doubt before each call. A step with such a revision shows that
/// the stored steps account for every interruption of its generation. This is a stored format.
pub(crate) const RECORDS_CALLS: u32 = 1 << 30;
/// Above [`RECORDS_CALLS`], each crash of a generation has a block of this many revisions. The isolated claims that lead
/// up to the crash number their writes in its block, and other claims use block 0. This is a stored format.
const REVISIONS_PER_CRASH: u32 = 1 << 18;

/// Returns the revision after which `claim` numbers its writes. An isolated claim follows an interruption, so it stores
/// its doubts in advance anyway.
pub(crate) fn first_revision(claim: &Claim) -> u32 {
    if !claim.alone {
        return 0;
    }
    let next_crash = claim.counters.crashes.saturating_add(1).min(RECORDS_CALLS / REVISIONS_PER_CRASH - 1);
    RECORDS_CALLS + next_crash * REVISIONS_PER_CRASH
}

/// What is recorded about a [step](crate::Steps).
// The order of the variants is part of the stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StepState {
    /// A step that must not repeat has started, and its effect may have happened.
    Started,
    /// The step has not finished, and may run again. A step of `Steps::run` can be in doubt in this state.
    Failed,
    /// The step has finished, and its result is stored.
    Done,
    /// The step has finished, but its result was too large or could not be serialized.
    DoneWithoutResult,
}

impl StepState {
    /// Returns the state in the [value](StoredStep::value) of a step, or `None` if its format is unknown.
    #[must_use]
    pub fn of(value: &Bytes) -> Option<Self> {
        StepValue::decode(value).map(|value| value.state)
    }
}

impl StoredStep {
    /// Returns the step's state, or `None` if its format is unknown.
    #[must_use]
    pub fn state(&self) -> Option<StepState> {
        StepState::of(&self.value)
    }

    /// Returns whether the step was interrupted, and has stored nothing with which it could find out its effect.
    pub(crate) fn needs_operator(&self) -> bool {
        StepValue::decode(&self.value)
            .is_some_and(|value| value.state == StepState::Started && value.result.is_empty())
    }

    /// If the step has finished in an isolated attempt, returns the number of the next crash after that, starting at 1.
    pub(crate) fn excused_crash(&self) -> Option<u32> {
        let number = self.revision.checked_sub(RECORDS_CALLS)? / REVISIONS_PER_CRASH;
        let is_finished = matches!(self.state(), Some(StepState::Done | StepState::DoneWithoutResult));
        (number > 0 && is_finished).then_some(number)
    }

    pub(crate) fn doubt(&self) -> Option<Doubt> {
        let value = StepValue::decode(&self.value)?;
        Doubt::decode(value.state, &value.result)
    }

    /// Returns the result of a finished step as JSON. It is as private as a payload.
    #[must_use]
    pub fn result(&self) -> Option<Bytes> {
        let value = StepValue::decode(&self.value)?;
        (value.state == StepState::Done).then_some(value.result)
    }
}

/// The earliest call of a step whose effect is unknown, in store time. Its JSON takes the place of the result in a
/// `Failed` step, where 0.1.10 ignores it.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Doubt {
    pub(crate) since: Timestamp,
    /// When the provider may forget the key. It is stored for operators, who don't know the worker's policy.
    until: Timestamp,
}

/// Follows the step's name in the reason for which an old doubt parks its message. This is a stored format.
pub(crate) const OLD_DOUBT: &str = "has been in doubt for longer than `key_lifetime`";

/// Returns whether an old doubt has parked a message, as opposed to its handler.
pub(crate) fn is_old_doubt(reason: &FailReason) -> bool {
    matches!(reason, FailReason::Parked(text) if text.starts_with("the step \"") && text.contains(OLD_DOUBT))
}

impl Doubt {
    pub(crate) fn new(since: Timestamp, key_lifetime: Duration) -> Self {
        Self { since, until: since.after(key_lifetime) }
    }

    pub(crate) fn is_old(self, now: Timestamp) -> bool {
        now > self.until
    }

    pub(crate) fn encode(self) -> Bytes {
        // Serializing two numbers can't fail.
        serde_json::to_vec(&self).unwrap_or_default().into()
    }

    pub(crate) fn decode(state: StepState, result: &[u8]) -> Option<Self> {
        if state == StepState::Failed { serde_json::from_slice(result).ok() } else { None }
    }
}

pub(crate) struct StepValue {
    pub(crate) state: StepState,
    /// The fingerprint of the message. The key's record has it too, but can expire before the step is removed.
    pub(crate) fingerprint: Option<Fingerprint>,
    /// The steps that this one is nested in. It is skipped together with them.
    pub(crate) outer: Vec<String>,
    pub(crate) result: Bytes,
}

impl StepValue {
    pub(crate) fn encode(&self) -> Bytes {
        // Serializing these types can't fail.
        let header = postcard::to_vec(&(self.state, self.fingerprint, &self.outer)).unwrap_or_default();
        [[VERSION].as_slice(), &header, &self.result].concat().into()
    }

    pub(crate) fn decode(value: &Bytes) -> Option<Self> {
        let ((state, fingerprint, outer), result) =
            postcard::take_from_bytes(value.strip_prefix(&[VERSION])?).ok()?;
        Some(Self { state, fingerprint, outer, result: value.slice_ref(result) })
    }
}
