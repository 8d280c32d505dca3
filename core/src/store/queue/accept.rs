//! Work that is accepted first: its key and its entry are written together.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Entry;
use crate::claim::state::Change;
use crate::claim::{Counters, Fence, Phase, Record, Stage};
use crate::clock::Timestamp;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::DedupKey;

/// The retention of an accepted key: 200 years. Who works on its entry claims under this retention too, and has the real one
/// only in the request that stores the outcome. So records need no new field, and older workers can read them.
pub const UNTIL_OUTCOME: Duration = Duration::from_secs(200 * 365 * 24 * 3600);

/// The longest note, in bytes.
pub const MAX_NOTE: usize = 1024;

/// Asks for a key to be accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptRequest {
    /// Which operation.
    pub key: DedupKey,
    /// What must be equal in a true repeat; `None` is not compared.
    pub fingerprint: Option<Fingerprint>,
    /// For a redrive: the key is opened again if it still stands failed in this generation.
    pub failed_in: Option<Fence>,
    /// The work.
    pub entry: Entry,
}

/// Answers an [`AcceptRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AcceptAnswer {
    /// Key and entry are stored, and this is the operation's generation.
    Accepted(Fence),
    /// Nothing was added: the key stands so. A call that is sent again gets this too.
    Known(Box<Record>),
    /// The same key with another fingerprint.
    Conflict,
}

/// How the record of a key changes when it is accepted. `next_fence` is as in [`claim`](crate::claim::state::claim).
///
/// A key that failed or lapsed without an entry is accepted, with its counters: nobody else would ever run it.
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
        Phase::Released { not_before } if is_abandoned => resume(Phase::Released { not_before }, old.counters),
        Phase::InProgress { stage: Stage::Run, started, alone, .. } if is_abandoned => {
            let mut record = resume(Phase::Released { not_before: now }, old.counters);
            crate::claim::state::charge_interruption(&mut record, started, alone);
            record
        }
        _ => return (Change::Keep, AcceptAnswer::Known(Box::new(old.clone()))),
    };
    let generation = record.generation;
    (Change::Put(record), AcceptAnswer::Accepted(generation))
}

/// What is done with the note of an accepted entry.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Noting {
    /// Nothing.
    Read,
    /// Its handler says how far it is.
    Write(Bytes),
    /// Somebody asks its handler to end. That is never taken back.
    Cancel,
}

/// What is noted of an accepted entry.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// What its handler wrote last; empty at first.
    pub note: Bytes,
    /// Whether somebody has asked to cancel it.
    pub cancel: bool,
}

/// A note can hold what the payload held: only its length is shown.
impl fmt::Debug for Noting {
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
