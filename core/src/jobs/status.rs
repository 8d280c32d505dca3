//! How a job stands, and the wish to cancel it.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use crate::queue_format::entry_id;
use super::{JobError, Jobs};
use crate::claim::{Phase, Record};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::outcome::{FailReason, Failed, Outcome};
use crate::store::queue::{Noting, Progress};

/// Who waits for a job that no handler here has asks so soon, and then later each time.
const POLL_INITIAL: Duration = Duration::from_millis(2);
const POLL_MAX: Duration = Duration::from_millis(250);

/// How a job stands.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Status {
    /// It waits or runs.
    #[non_exhaustive]
    Open {
        /// What its handler has [said](crate::Context::progress) last; empty at first.
        progress: Bytes,
        /// Whether somebody has asked to [cancel](Jobs::cancel) it.
        cancel_requested: bool,
    },
    /// Its handler is done.
    Done(Outcome),
    /// It was given up, and is a dead letter.
    Failed(Failed),
    /// A run was cut off, and nobody knows whether its effect has happened. It is a dead letter.
    Interrupted,
    /// It was cancelled before it ran, or its handler [agreed](crate::Failure::cancelled) to that.
    Cancelled,
}

impl Status {
    pub(super) fn from_phase(phase: Phase) -> Self {
        match phase {
            Phase::Completed(outcome) => Self::Done(outcome),
            Phase::Failed(failed) if failed.reason == FailReason::cancelled() => Self::Cancelled,
            Phase::Failed(failed) if failed.reason == FailReason::interrupted() => Self::Interrupted,
            Phase::Failed(Failed { reason: FailReason::CrashLoop, .. }) => Self::Interrupted,
            Phase::Failed(failed) => Self::Failed(failed),
            _ => Self::open(Progress::default()),
        }
    }

    fn open(Progress { note, cancel }: Progress) -> Self {
        Self::Open { progress: note, cancel_requested: cancel }
    }

    /// Whether it has not ended.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        matches!(self, Self::Open { .. })
    }
}

/// Progress can hold what the payload held: only its length is shown.
impl fmt::Debug for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Open { progress, cancel_requested } => {
                write!(f, "Open({} bytes, cancel_requested: {cancel_requested})", progress.len())
            }
            Self::Done(outcome) => f.debug_tuple("Done").field(outcome).finish(),
            Self::Failed(failed) => f.debug_tuple("Failed").field(failed).finish(),
            Self::Interrupted => f.write_str("Interrupted"),
            Self::Cancelled => f.write_str("Cancelled"),
        }
    }
}

impl Jobs {
    /// How the job `id` stands. `None` when it never came, was ignored, or has ended longer ago than its retention.
    ///
    /// # Errors
    /// When the id can't be one, or the store failed; here and below.
    pub async fn status(&self, id: &str) -> Result<Option<Status>, JobError> {
        Ok(self.status_from_note(&self.key(id)?, Noting::Read).await?)
    }

    /// Asks for the job to be cancelled, and says how it stands. If it has not started by then, it never does, and ends as
    /// cancelled when its turn comes. A handler that runs is [told](crate::Context::cancel_requested), and decides.
    ///
    /// # Errors
    /// See [`status`](Self::status).
    pub async fn cancel(&self, id: &str) -> Result<Option<Status>, JobError> {
        Ok(self.status_from_note(&self.key(id)?, Noting::Cancel).await?)
    }

    /// Waits until the job has ended, for `max` at the longest, and says how it stands.
    ///
    /// # Errors
    /// See [`status`](Self::status).
    pub async fn wait(&self, id: &str, max: Duration) -> Result<Option<Status>, JobError> {
        let (key, clock) = (self.key(id)?, &self.shared.store.clock);
        let (until, mut pause) = (clock.monotonic().saturating_add(max), POLL_INITIAL);
        loop {
            // Before the read: it may end in between.
            let held_here = self.shared.local.released(&key);
            let (status, left) = (self.read(&key).await?, until.saturating_sub(clock.monotonic()));
            if !status.as_ref().is_some_and(Status::is_open) {
                return Ok(status);
            }
            if left.is_zero() {
                return self.status(id).await;
            }
            match held_here {
                Some(unlock) => drop(unlock.run_until_cancelled(clock.sleep(left)).await),
                None => clock.sleep(pause.min(left)).await,
            }
            pause = (2 * pause).min(POLL_MAX);
        }
    }

    async fn read(&self, key: &DedupKey) -> Result<Option<Status>, StoreError> {
        let record = self.shared.store.call(self.shared.store.get(key)).await?;
        let is_left =
            |record: &Record| matches!(record.phase, Phase::Released { .. }) && !record.is_accepted();
        Ok(record.filter(|record| !is_left(record)).map(|record| Status::from_phase(record.phase)))
    }

    /// A note leaves with the outcome, so the record says the rest.
    async fn status_from_note(&self, key: &DedupKey, noting: Noting) -> Result<Option<Status>, StoreError> {
        match self.shared.store.call(self.shared.store.queue_store()?.note(entry_id(key), noting)).await? {
            Some(progress) => Ok(Some(Status::open(progress))),
            None => self.read(key).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Timestamp;

    /// Who reads "failed" may pay again under a new id.
    #[test]
    fn crash_loop_is_reported_as_interrupted_not_failed() {
        let from_phase = |reason| Status::from_phase(Phase::Failed(Failed { reason, at: Timestamp::MIN, attempts: 7 }));
        assert_eq!(from_phase(FailReason::CrashLoop), Status::Interrupted);
        assert!(matches!(from_phase(FailReason::Attempts), Status::Failed(_)));
    }
}
