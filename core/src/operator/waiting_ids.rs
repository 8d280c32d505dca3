//! Keeps the record of an ID for as long as its message waits in the store.
//!
//! A queue entry is found by its ID alone, and only the record has its fingerprint. Without the record, a different
//! message with that ID would be settled as stored already, or the entry would run under that message's fingerprint.
//!
//! Invariant: An operator's decision never removes the record of a waiting message, or lets it expire.
//! Tested by `forget_loses_neither_of_two_waiting_messages`.

use std::time::Duration;

use super::keys::{MAX_FORCE, REFUSED_CLAIMED, REFUSED_PENDING};
use super::{Decided, Operator, Result};
use crate::claim::{Phase, Stage};
use crate::error::StoreErrorKind;
use crate::message::id::DedupKey;
use crate::queue_format::entry_id;
use crate::store::queue::NoteRequest;

const REFUSED_WAITING: Decided = Decided::Refused(
    "its message waits in the store, and would still run; use force to reset its attempts, or use fail and forget it \
     when it has become a dead letter",
);
const REFUSED_LEFTOVER: Decided = Decided::Refused(
    "it has completed, but is still in a queue; try again when a worker has removed it from there",
);
const REFUSED_HOLDING: Decided = Decided::Refused(
    "its dead letter holds an ordering key; redrive it, or archive it and try again when a worker has released the key",
);

/// Returns the refusal to forget `key`, if its message waits in the store.
///
/// # Errors
/// When the store fails.
pub async fn refusal_to_forget(operator: &Operator, key: &DedupKey) -> Result<Option<Decided>> {
    let record = match operator.call(operator.store.get(key)).await {
        Ok(Some(record)) => record,
        // `forget` is the way to remove a damaged record.
        Err(error) if error.kind() != StoreErrorKind::Undecodable => return Err(error.into()),
        _ => return Ok(None),
    };
    if !has_entry(operator, key).await?.unwrap_or_else(|| record.is_accepted()) {
        return Ok(None);
    }
    Ok(Some(match record.phase {
        Phase::Completed(_) => REFUSED_LEFTOVER,
        Phase::Failed(_) => REFUSED_HOLDING,
        Phase::Owed(_) | Phase::InProgress { stage: Stage::DeadLetter(_), .. } => REFUSED_PENDING,
        _ if record.is_live(operator.call(operator.store.store_time()).await?) => REFUSED_CLAIMED,
        _ => REFUSED_WAITING,
    }))
}

/// Returns how long to retain the record of `key` when it is forced for the time `within`.
///
/// # Errors
/// When the store fails.
pub async fn retention_of_force(operator: &Operator, key: &DedupKey, within: Duration) -> Result<Duration> {
    Ok(if has_entry(operator, key).await? == Some(true) { MAX_FORCE } else { within.min(MAX_FORCE) })
}

/// Returns `None` if the queue is damaged or not set up, because decisions must work on such a store.
async fn has_entry(operator: &Operator, key: &DedupKey) -> Result<Option<bool>> {
    let Some(queue) = operator.store.queue() else { return Ok(Some(false)) };
    match operator.call(queue.note(entry_id(key), NoteRequest::Read)).await {
        Err(error) if matches!(error.kind(), StoreErrorKind::Undecodable | StoreErrorKind::Misuse) => {
            Ok(None)
        }
        note => Ok(Some(note?.is_some())),
    }
}
