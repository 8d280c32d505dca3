//! Splits the response of a take into runs, which are consecutive entries of one key.

use std::sync::Arc;

use super::share::Permit;
use crate::queue_format::split::original_of;
use crate::store::queue::{Taken, TakenBatch};
use crate::worker::quota::Amount;

pub(super) type Run = Vec<Taken>;

/// Runs that use one handler slot. There are several only for a batch handler.
pub(super) struct Group {
    pub(super) runs: Vec<Run>,
    pub(super) permit: Option<Arc<Permit>>,
    /// Identifies the group's lane, if it needs one.
    pub(super) lane: Option<u64>,
}

impl Group {
    pub(super) fn new(runs: Vec<Run>) -> Self {
        let lane =
            runs.iter().find(|run| run.len() > 1).and_then(|run| run.first()).map(|first| first.place.number);
        Self { runs, permit: None, lane }
    }
}

pub(super) fn amount<'a>(entries: impl IntoIterator<Item = &'a Taken>) -> Amount {
    entries.into_iter().fold(Amount::default(), |sum, entry| sum + Amount::of_one(size(entry)))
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

pub(super) fn split(entries: Vec<Taken>) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    for entry in entries {
        let is_same_key =
            |run: &&mut Run| run.last().is_some_and(|last| last.place.order == entry.place.order);
        match runs.last_mut().filter(is_same_key) {
            Some(run) => run.push(entry),
            None => runs.push(vec![entry]),
        }
    }
    runs
}
