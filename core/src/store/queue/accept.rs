//! Accepting work for later processing, such as jobs: the key and its queue entry are stored in one write. Also
//! defines the progress note of an accepted entry.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Entry;
use crate::claim::state::Change;
use crate::claim::{Counters, Fence, Phase, Record, Stage, UNTIL_OUTCOME};
use crate::clock::Timestamp;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::DedupKey;

/// The maximum length of a progress note, in bytes.
pub const MAX_NOTE: usize = 1024;

/// A request to accept an operation for later processing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptRequest {
    /// The key of the operation.
    pub key: DedupKey,
    /// The fingerprint that a true duplicate must match. `None` skips the comparison.
    pub fingerprint: Option<Fingerprint>,
    /// For a redrive, the generation that failed. The key is reopened only if it is still marked as failed in that
    /// generation.
    pub failed_in: Option<Fence>,
    /// The queue entry that carries the work.
    pub entry: Entry,
}

/// The response to an [`AcceptRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AcceptAnswer {
    /// The key and the entry were stored. Contains the generation of the operation.
    Accepted(Fence),
    /// The key already exists with this record, so nothing was added. A retry of a successful request also gets this
    /// response.
    Known(Box<Record>),
    /// The key already exists with a different fingerprint.
    Conflict,
}

/// Decides whether to accept a key, and returns the change to its record together with the response. `next_fence` has
/// the same meaning as in [`claim`](crate::claim::state::claim).
///
/// A key that is waiting for a retry or whose lease has expired is accepted if it has no queue entry, because nothing
/// else would ever run it. It keeps its counters.
#[must_use]
pub fn accept(
    record: Option<&Record>,
    request: &AcceptRequest,
    now: Timestamp,
    next_fence: Fence,
) -> (Change, AcceptAnswer) {
    let fence = record.map_or(next_fence, |record| next_fence.max(record.fence.next()));
    let new = Record {
        phase: Phase::Released { not_before: now },
        fingerprint: request.fingerprint,
        counters: Counters::default(),
        generation: fence,
        fence,
        first_at: now,
        expires_at: now.after(UNTIL_OUTCOME),
        ended: None,
    };
    let Some(old) = record.filter(|record| !record.is_expired(now)) else {
        return (Change::Put(new), AcceptAnswer::Accepted(fence));
    };
    if let (Some(stored), Some(requested)) = (&old.fingerprint, &request.fingerprint)
        && stored.conflicts_with(requested)
    {
        return (Change::Keep, AcceptAnswer::Conflict);
    }
    let new = Record { fingerprint: old.fingerprint.or(request.fingerprint), ..new };
    let is_abandoned = request.failed_in.is_none() && !old.is_accepted() && !old.is_live(now);
    let resume = |phase, counters| Record {
        phase,
        counters,
        generation: old.generation,
        first_at: old.first_at,
        ..new.clone()
    };
    let record = match old.phase {
        Phase::Failed(_) if request.failed_in == Some(old.generation) => new,
        Phase::Released { not_before } if is_abandoned => {
            resume(Phase::Released { not_before }, old.counters)
        }
        Phase::InProgress { stage: Stage::Run, started, alone, .. } if is_abandoned => {
            let mut record = resume(Phase::Released { not_before: now }, old.counters);
            crate::claim::state::count_interruption(&mut record, started, alone);
            record
        }
        _ => return (Change::Keep, AcceptAnswer::Known(Box::new(old.clone()))),
    };
    let generation = record.generation;
    (Change::Put(record), AcceptAnswer::Accepted(generation))
}

/// An operation on the progress note or the cancellation flag of an accepted entry.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NoteRequest {
    /// Reads the current state without changing it.
    Read,
    /// Replaces the note, which the handler uses to report its progress.
    Write(Bytes),
    /// Asks the handler to stop. The request cannot be withdrawn.
    Cancel,
}

/// The progress note and the cancellation flag of an accepted entry.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The last note that the handler wrote. It is initially empty.
    pub note: Bytes,
    /// Whether cancellation has been requested.
    pub cancel: bool,
}

/// Shows only the length of a note, because the note may contain payload data.
impl fmt::Debug for NoteRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read => f.write_str("Read"),
            Self::Write(note) => write!(f, "Write({} bytes)", note.len()),
            Self::Cancel => f.write_str("Cancel"),
        }
    }
}

impl fmt::Debug for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Progress({} bytes, cancel: {})", self.note.len(), self.cancel)
    }
}
