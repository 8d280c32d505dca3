//! Walks through a queue's dead letters one page of numbers at a time, without holding the index in memory. The stored
//! segments only serve to skip rows, and nothing is written.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use super::rows::NumberedRows;
use super::segment::{Segment, Summary};
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::operator::{DeadLetterInfo, Operator};
use crate::store::queue::{Listed, QueueName};
use crate::store::system_tables::index_queue;

/// The number of segments that are read together.
const SEGMENT_BATCH: usize = 32;

/// A dead letter that has been read.
pub(in crate::operator) struct Visited {
    pub(in crate::operator) dead_letter: DeadLetterInfo,
    /// Whether another row with the same ID is a duplicate of this one.
    pub(in crate::operator) has_unique_id: bool,
}

/// A walk can continue after any of its calls has failed.
pub(in crate::operator) struct Walk {
    operator: Operator,
    pub(in crate::operator) queue: QueueName,
    /// The number of dead letters that have been read or skipped.
    pub(in crate::operator) done: usize,
    /// The number at which the next page starts, or `None` at the end.
    cursor: Option<u64>,
    /// The highest number so far, and the highest that may be visited.
    reached: u64,
    end: u64,
    /// The row number of each stored segment, and the dead letters that it may cover.
    segments: Vec<(u64, RangeInclusive<u64>)>,
    /// The rows of this page that are still to be read, with their times according to the index.
    wanted: VecDeque<(u64, Option<Timestamp>)>,
    rows: NumberedRows,
}

impl Walk {
    pub(in crate::operator) fn new(operator: &Operator, queue: &QueueName) -> Self {
        Self {
            operator: operator.clone(),
            queue: queue.clone(),
            done: 0,
            cursor: Some(0),
            reached: 0,
            end: u64::MAX,
            segments: Vec::new(),
            wanted: VecDeque::new(),
            rows: operator.rows_by_number(queue, Vec::new()),
        }
    }

    /// Leaves out the dead letters that arrive after the `finished` walk of the same queue.
    pub(in crate::operator) const fn end_with(&mut self, finished: &Self) {
        self.end = finished.reached;
    }

    /// Moves to the next page, or returns `false` at the end. `should_read` is called once for each dead letter that is
    /// in the index. The others are always read.
    pub(in crate::operator) async fn next_page(
        &mut self,
        should_read: impl FnMut(Summary<'_>) -> bool + Send,
    ) -> Result<bool, StoreError> {
        let Some(from) = self.cursor else { return Ok(false) };
        let operator = &self.operator;
        if from == 0 {
            let stored = operator.numbers(&index_queue(&self.queue)).await?;
            self.segments = stored.into_iter().map(|number| (number, 0..=u64::MAX)).collect();
        }
        let numbers = operator.call(operator.queue()?.dead_letter_numbers(&self.queue, from)).await?;
        self.cursor = self.choose_rows(numbers, should_read).await?;
        Ok(true)
    }

    /// Returns the cursor of the next page.
    async fn choose_rows(
        &mut self,
        mut numbers: Vec<u64>,
        mut should_read: impl FnMut(Summary<'_>) -> bool + Send,
    ) -> Result<Option<u64>, StoreError> {
        numbers.retain(|number| *number <= self.end);
        let (Some(&first), Some(&last)) = (numbers.first(), numbers.last()) else { return Ok(None) };
        let mut choices = vec![(true, None); numbers.len()];
        let mut overlapping: Vec<_> = self
            .segments
            .iter_mut()
            .filter(|(_, range)| *range.start() <= last && first <= *range.end())
            .collect();
        for batch in overlapping.chunks_mut(SEGMENT_BATCH) {
            let stored = batch.iter().map(|(number, _)| *number).collect();
            let mut rows = self.operator.rows_by_number(&index_queue(&self.queue), stored);
            for (number, range) in batch {
                let segment =
                    rows.seek(*number).await?.and_then(|row| Segment::decode(&row.body)).unwrap_or_default();
                let ends = segment.rows.first().zip(segment.rows.last());
                *range = ends.map_or(0..=0, |(first, last)| first.number..=last.number);
                for summary in
                    (0..).map_while(|row| segment.get(row)).take_while(|summary| summary.row.number <= last)
                {
                    if let Ok(position) = numbers.binary_search(&summary.row.number)
                        && let Some(choice @ (_, None)) = choices.get_mut(position)
                    {
                        *choice = (should_read(summary), Some(summary.row.at()));
                    }
                }
            }
        }
        let chosen = numbers.iter().zip(choices);
        self.wanted = chosen.filter_map(|(number, (is_read, at))| is_read.then_some((*number, at))).collect();
        self.rows = self
            .operator
            .rows_by_number(&self.queue, self.wanted.iter().map(|(number, _)| *number).collect())
            .with_payloads(self.operator.lists_payloads());
        self.done += numbers.len() - self.wanted.len();
        self.reached = last;
        Ok(last.checked_add(1))
    }

    /// Returns the next dead letter of the current page.
    pub(in crate::operator) async fn next_in_page(&mut self) -> Result<Option<Visited>, StoreError> {
        while let Some(&(number, at)) = self.wanted.front() {
            let row = self.rows.seek(number).await?;
            self.wanted.pop_front();
            if let Some(row) = row {
                return Ok(Some(self.visit(&row, at)));
            }
        }
        Ok(None)
    }

    fn visit(&mut self, row: &Listed, at: Option<Timestamp>) -> Visited {
        self.done += 1;
        let (mut dead_letter, stored) = self.operator.decode_row(&self.queue, row);
        // A time that is derived from the row's age differs slightly on each read.
        dead_letter.at = at.unwrap_or(dead_letter.at);
        Visited { dead_letter, has_unique_id: stored.is_some_and(|stored| stored.metadata.id.is_some()) }
    }
}
