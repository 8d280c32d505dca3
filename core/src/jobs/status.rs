//! Reading a job's [`Status`], and waiting for the job to end.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use super::{JobError, Jobs};
use crate::claim::{Phase, Record};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::outcome::{FailReason, Failed, Outcome};
use crate::policy::Backoff;
use crate::queue_format::entry_id;
use crate::store::queue::{NoteRequest, Progress};

/// While waiting for a job that runs elsewhere, the polling interval doubles from the first value to the second.
const POLL_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(2), Duration::from_millis(250));

/// The status of a job.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Status {
    /// The job is waiting or running.
    #[non_exhaustive]
    Open {
        /// The [progress](crate::Context::progress) that the handler last reported. It is empty at first.
        progress: Bytes,
        /// Whether someone has asked to [cancel](Jobs::cancel) the job.
        cancel_requested: bool,
    },
    /// The handler succeeded.
    Done(Outcome),
    /// The job failed permanently and was dead-lettered.
    Failed(Failed),
    /// A run was interrupted, and it is unknown whether its effect happened. The job was dead-lettered.
    Interrupted,
    /// The job was cancelled before it ran, or its handler [accepted](crate::Failure::cancelled) the cancellation.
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

    /// Returns whether the job is still waiting or running.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        matches!(self, Self::Open { .. })
    }
}

/// Shows only the length of the progress, because it can contain data from the payload.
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
    /// Returns the status of the job `id`. It is `None` if the job was never enqueued, was ignored, or ended more
    /// than one retention period ago.
    ///
    /// # Errors
    /// When the ID is invalid or the store fails.
    pub async fn status(&self, id: &str) -> Result<Option<Status>, JobError> {
        Ok(self.status_from_note(&self.key(id)?, NoteRequest::Read).await?)
    }

    /// Waits for at most `max` until the job has ended, and returns its status.
    ///
    /// # Errors
    /// See [`status`](Self::status).
    pub async fn wait(&self, id: &str, max: Duration) -> Result<Option<Status>, JobError> {
        let key = self.key(id)?;
        let clock = &self.shared.store.clock;
        let until = clock.monotonic().saturating_add(max);
        let mut pause = POLL_BACKOFF.initial;
        loop {
            // Subscribe before reading, because the job may end in between.
            let key_released = self.shared.local.released(&key);
            let status = self.read_status(&key).await?;
            let remaining = until.saturating_sub(clock.monotonic());
            if !status.as_ref().is_some_and(Status::is_open) {
                return Ok(status);
            }
            if remaining.is_zero() {
                return self.status(id).await;
            }
            match key_released {
                Some(unlock) => drop(unlock.run_until_cancelled(clock.sleep(remaining)).await),
                None => clock.sleep(pause.min(remaining)).await,
            }
            pause = POLL_BACKOFF.after(pause);
        }
    }

    async fn read_status(&self, key: &DedupKey) -> Result<Option<Status>, StoreError> {
        let record = self.shared.store.call(self.shared.store.get(key)).await?;
        let is_released_without_entry =
            |record: &Record| matches!(record.phase, Phase::Released { .. }) && !record.is_accepted();
        Ok(record
            .filter(|record| !is_released_without_entry(record))
            .map(|record| Status::from_phase(record.phase)))
    }

    /// Applies `request` to the job's note, which holds its progress and any cancellation request, and returns the
    /// status. A job that has ended has no note, so its record is read instead.
    pub(super) async fn status_from_note(
        &self,
        key: &DedupKey,
        request: NoteRequest,
    ) -> Result<Option<Status>, StoreError> {
        match self.shared.store.call(self.shared.store.queue_store()?.note(entry_id(key), request)).await? {
            Some(progress) => Ok(Some(Status::open(progress))),
            None => self.read_status(key).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Timestamp;

    /// A caller that sees "failed" might pay again under a new ID.
    #[test]
    fn crash_loop_is_reported_as_interrupted_not_failed() {
        let from_phase =
            |reason| Status::from_phase(Phase::Failed(Failed { reason, at: Timestamp::MIN, attempts: 7 }));
        assert_eq!(from_phase(FailReason::CrashLoop), Status::Interrupted);
        assert!(matches!(from_phase(FailReason::Attempts), Status::Failed(_)));
    }
}
