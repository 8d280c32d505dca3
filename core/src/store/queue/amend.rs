//! Cancelling or rescheduling accepted work that is waiting. Its record and its queue entry change in one write.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{EntryId, QueueName};
use crate::claim::{Phase, Record};
use crate::clock::Timestamp;
use crate::message::id::DedupKey;
use crate::outcome::{FailReason, Failed};

/// A request to cancel or reschedule an accepted entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AmendRequest {
    /// The key with which the entry was accepted.
    pub key: DedupKey,
    /// The queue that holds the entry.
    pub queue: QueueName,
    /// The ID of the entry.
    pub id: EntryId,
    /// See [`Entry::order`](super::Entry::order).
    pub order: u64,
    /// What to change.
    pub amendment: Amendment,
}

/// A change to accepted work that is waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Amendment {
    /// The entry and its progress note are removed, and the key ends as cancelled. There is no dead letter.
    Cancel {
        /// How long the key is remembered.
        retention: Duration,
    },
    /// The entry is added again with a new number and this delay. It keeps its progress note and cancellation flag.
    Reschedule {
        /// How long from now until the entry is due.
        delay: Duration,
    },
}

/// Returns the record after `amendment`, or `None` if the work is not waiting.
///
/// Work that was ever interrupted can't be cancelled here, because only a worker can find out whether it had an effect.
#[must_use]
pub fn amend(record: Option<&Record>, amendment: Amendment, now: Timestamp) -> Option<Record> {
    let old = record.filter(|old| old.is_accepted() && matches!(old.phase, Phase::Released { .. }))?;
    let (phase, expires_at) = match amendment {
        Amendment::Cancel { .. } if old.counters.interruptions > 0 => return None,
        Amendment::Cancel { retention } => {
            let failed = Failed { reason: FailReason::cancelled(), at: now, attempts: old.counters.failures };
            (Phase::Failed(failed), now.after(retention))
        }
        // This stops a worker that has already taken the entry from claiming the key early.
        Amendment::Reschedule { delay } => (Phase::Released { not_before: now.after(delay) }, old.expires_at),
    };
    Some(Record { phase, expires_at, ..old.clone() })
}
