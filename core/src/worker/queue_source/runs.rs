//! Splits the response of a take into runs, which are consecutive entries of one key, and assigns them to slots.

use std::sync::Arc;

use super::share::{Permit, Share};
use crate::queue_format::split::original_of;
use crate::store::queue::{Taken, TakenBatch};
use crate::worker::quota::Amount;

/// Runs that use one handler slot. There are several only for a batch handler.
pub(super) struct Group {
    pub(super) runs: Vec<Vec<Taken>>,
    pub(super) permit: Option<Arc<Permit>>,
}

impl Group {
    /// Creates a group for an entry that is neither ordered nor limited.
    pub(super) fn single(entry: Taken) -> Self {
        Self { runs: vec![vec![entry]], permit: None }
    }

    /// Returns a number that identifies the group's lane, if it needs one.
    pub(super) fn lane(&self) -> Option<u64> {
        Some(self.runs.iter().find(|run| run.len() > 1)?.first()?.place.number)
    }
}

/// Returns the size of an entry once its original is loaded.
fn size(entry: &Taken) -> usize {
    entry.body.len().saturating_add(original_of(&entry.body).map_or(0, |id| id.len))
}

/// Applies a take's limit of `bytes` to the originals, which the store does not count. The next take hands back the
/// other entries.
pub(super) fn limit(mut batch: TakenBatch, bytes: usize) -> TakenBatch {
    let mut total = 0_usize;
    let exceeds = |entry: &Taken| {
        total = total.saturating_add(size(entry) - entry.body.len());
        total > bytes
    };
    if let Some(last) = batch.entries.iter().position(exceeds) {
        batch.entries.truncate(last + 1);
        batch.more = true;
    }
    batch
}

/// Shortens the runs so that they leave half of `room` for other keys. The next take hands back what is cut off.
pub(super) fn split(entries: Vec<Taken>, room: usize) -> Vec<Vec<Taken>> {
    let mut runs: Vec<Vec<Taken>> = Vec::new();
    for entry in entries {
        let is_same_key =
            |run: &&mut Vec<Taken>| run.last().is_some_and(|last| last.place.order == entry.place.order);
        match runs.last_mut().filter(is_same_key) {
            Some(run) => run.push(entry),
            None => runs.push(vec![entry]),
        }
    }
    let max_len = room.checked_div(2 * runs.len()).unwrap_or_default().max(1);
    runs.iter_mut().for_each(|run| run.truncate(max_len));
    runs
}

/// Forms groups of up to `per_slot` runs, each of which counts against `share`.
pub(super) fn group(runs: Vec<Vec<Taken>>, per_slot: usize, mut share: Option<&mut Share<'_>>) -> Vec<Group> {
    let (mut rest, mut groups) = (runs.into_iter(), Vec::new());
    while rest.len() > 0 {
        let runs: Vec<_> = rest.by_ref().take(per_slot).collect();
        let add = |sum: Amount, entry: &Taken| sum + Amount::of_one(size(entry));
        let permit =
            share.as_mut().map(|share| share.acquire(runs.iter().flatten().fold(Amount::default(), add)));
        groups.push(Group { runs, permit });
    }
    groups
}
