//! The summaries of the dead letters that a queue had when it was checked.

use std::sync::{Arc, OnceLock};

use super::segment::{Segment, Summary};
use crate::store::queue::QueueName;

/// The location of a summary in a list of segments.
#[derive(Clone, Copy)]
pub(super) struct Slot {
    segment: u32,
    row: u16,
}

impl Slot {
    pub(super) fn new(segment: usize, row: usize) -> Option<Self> {
        Some(Self { segment: segment.try_into().ok()?, row: row.try_into().ok()? })
    }

    pub(super) const fn segment(self) -> usize {
        self.segment as usize
    }

    pub(super) fn get(self, segments: &[Arc<Segment>]) -> Option<Summary<'_>> {
        segments.get(self.segment())?.get(self.row.into())
    }
}

/// Finds the summary of each of the ascending `numbers`, and counts how many each segment provides. If segments
/// overlap, the first one wins, so that all operators agree on which are redundant.
pub(super) fn locate(numbers: &[u64], segments: &[Arc<Segment>]) -> (Vec<Option<Slot>>, Vec<usize>) {
    let mut slots = vec![None; numbers.len()];
    let mut used = vec![0; segments.len()];
    for (index, (segment, used)) in segments.iter().zip(&mut used).enumerate() {
        let mut position = 0;
        for (row_index, row) in segment.rows.iter().enumerate() {
            if numbers.get(position).is_some_and(|number| *number < row.number) {
                position = numbers.partition_point(|number| *number < row.number);
            }
            if numbers.get(position) == Some(&row.number) {
                if let Some(slot @ None) = slots.get_mut(position) {
                    *slot = Slot::new(index, row_index);
                    *used += 1;
                }
                position += 1;
            }
        }
    }
    (slots, used)
}

/// A queue's dead letters in the order of their numbers. A *position* is an index into that order.
pub(in crate::operator) struct View {
    pub(in crate::operator) queue: QueueName,
    segments: Vec<Arc<Segment>>,
    slots: Vec<Slot>,
    repeated_ids: OnceLock<Vec<u64>>,
    /// The hash of each message ID with its position, sorted.
    by_message: OnceLock<Vec<([u8; 4], usize)>>,
}

impl View {
    pub(super) const fn new(queue: QueueName, segments: Vec<Arc<Segment>>, slots: Vec<Slot>) -> Self {
        Self { queue, segments, slots, repeated_ids: OnceLock::new(), by_message: OnceLock::new() }
    }

    pub(in crate::operator) fn get(&self, position: usize) -> Option<Summary<'_>> {
        self.slots.get(position)?.get(&self.segments)
    }

    pub(in crate::operator) fn summaries(&self) -> impl Iterator<Item = (usize, Summary<'_>)> {
        (0..self.slots.len()).filter_map(|position| Some((position, self.get(position)?)))
    }

    /// Returns the ascending positions of the rows with this hash of their message's ID. The first call sorts all rows,
    /// so a single lookup is faster with a scan.
    pub(in crate::operator) fn positions_of_message(&self, hash: [u8; 4]) -> Vec<usize> {
        let all = self.by_message.get_or_init(|| {
            let mut all: Vec<_> =
                self.summaries().map(|(position, summary)| (summary.row.message, position)).collect();
            all.sort_unstable();
            all
        });
        let from_first = all.iter().skip(all.partition_point(|(other, _)| *other < hash));
        from_first.take_while(|(other, _)| *other == hash).map(|(_, position)| *position).collect()
    }

    /// Returns whether several rows have this hash of their ID.
    pub(in crate::operator) fn is_repeated(&self, id: u64) -> bool {
        let find_all = || {
            let mut ids = Vec::with_capacity(self.slots.len());
            ids.extend(self.summaries().map(|(_, summary)| summary.row.id()));
            ids.sort_unstable();
            ids.chunk_by(u64::eq).filter_map(|equal| equal.get(1).copied()).collect()
        };
        self.repeated_ids.get_or_init(find_all).binary_search(&id).is_ok()
    }
}
