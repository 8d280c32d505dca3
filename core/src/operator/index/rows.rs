//! Reads dead letters by number, a batch at a time. A store that can't do that is scanned instead.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::error::StoreError;
use crate::operator::Operator;
use crate::store::queue::{ListKind, Listed, QueueName};
use crate::store::timed::TimedStore;

pub(super) const BATCH_SIZE: usize = 256;

/// A cursor over some of a queue's dead letters.
pub(in crate::operator) struct NumberedRows {
    store: TimedStore,
    queue: QueueName,
    /// The ascending numbers to read ahead.
    numbers: Vec<u64>,
    buffer: VecDeque<Listed>,
    /// The highest number that the reads so far have covered.
    covered: Option<u64>,
    /// The cursor of the scan, once there is one.
    after: Option<Bytes>,
}

impl NumberedRows {
    /// Returns the dead letter `number`, if it exists. Numbers must be requested in ascending order.
    pub(in crate::operator) async fn seek(&mut self, number: u64) -> Result<Option<Listed>, StoreError> {
        while self.covered < Some(number) {
            self.read_from(number).await?;
        }
        self.buffer.drain(..self.buffer.partition_point(|row| row.number < number));
        let exists = self.buffer.front().is_some_and(|row| row.number == number);
        Ok(if exists { self.buffer.pop_front() } else { None })
    }

    async fn read_from(&mut self, number: u64) -> Result<(), StoreError> {
        let queue_store = self.store.queue_store()?;
        if self.after.is_none() {
            let later = self.numbers.iter().skip(self.numbers.partition_point(|other| *other <= number));
            let batch: Vec<_> = [number].into_iter().chain(later.copied()).take(BATCH_SIZE).collect();
            let rows = self.store.call(queue_store.read_dead_letters(&self.queue, batch.clone())).await?;
            if let Some(rows) = rows.filter(|rows| !rows.is_empty()) {
                self.covered = batch.into_iter().take(rows.len()).next_back();
                self.buffer = rows.into_iter().flatten().collect();
                return Ok(());
            }
        }
        let page = queue_store.list(&self.queue, ListKind::Dead, self.after.clone(), BATCH_SIZE);
        let page = self.store.call(page).await?;
        self.covered =
            if page.next.is_some() { page.entries.last().map(|row| row.number) } else { Some(u64::MAX) };
        (self.buffer, self.after) = (page.entries.into(), page.next);
        Ok(())
    }
}

impl Operator {
    /// Returns a cursor over the dead letters of `queue` that have these ascending `numbers`.
    pub(in crate::operator) fn rows_by_number(&self, queue: &QueueName, numbers: Vec<u64>) -> NumberedRows {
        let store = self.store.clone();
        let queue = queue.clone();
        NumberedRows { store, queue, numbers, buffer: VecDeque::new(), covered: None, after: None }
    }

    /// Returns the numbers of all dead letters of `queue`, or `None` if the store can't list them.
    pub(crate) async fn numbers(&self, queue: &QueueName) -> Result<Option<Vec<u64>>, StoreError> {
        let mut all = Vec::new();
        let mut from = Some(0);
        while let Some(start) = from {
            let Some(page) = self.call(self.queue()?.dead_letter_numbers(queue, start)).await? else {
                return Ok(None);
            };
            from = page.last().and_then(|last| last.checked_add(1));
            all.extend(page);
        }
        Ok(Some(all))
    }
}
