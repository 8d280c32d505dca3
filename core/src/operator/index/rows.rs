//! Reads dead letters by number, a batch at a time.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::error::StoreError;
use crate::operator::{Operator, archive};
use crate::outbox::Content;
use crate::store::missing_response;
use crate::store::queue::{BODY_START_LEN, Listed, QueueName};
use crate::store::system_tables::archive_queue;
use crate::store::timed::TimedStore;

const BATCH_SIZE: usize = 256;

/// A cursor over some of a queue's dead letters.
pub(in crate::operator) struct NumberedRows {
    store: TimedStore,
    queue: QueueName,
    /// The ascending numbers to read ahead.
    numbers: Vec<u64>,
    buffer: VecDeque<Listed>,
    /// The highest number that the reads so far have covered.
    covered: Option<u64>,
    needs_payloads: bool,
}

impl NumberedRows {
    /// Unless payloads are needed, a long payload may be replaced by a sample. Such a row must never be stored or run.
    pub(in crate::operator) fn with_payloads(self, needs_payloads: bool) -> Self {
        Self { needs_payloads, ..self }
    }

    /// Returns the dead letter `number`, if it exists. Numbers must be requested in ascending order.
    pub(in crate::operator) async fn seek(&mut self, number: u64) -> Result<Option<Listed>, StoreError> {
        while self.covered < Some(number) {
            self.read_from(number).await?;
        }
        self.buffer.drain(..self.buffer.partition_point(|row| row.number < number));
        let exists = self.buffer.front().is_some_and(|row| row.number == number);
        if !exists {
            return Ok(None);
        }
        // The row stays in the buffer until it is complete, so that a failed call can be repeated.
        if let Some(row) = self.buffer.front_mut()
            && !self.needs_payloads
            && row.body.len() == BODY_START_LEN
        {
            let Some(body) = Box::pin(complete_body(&self.store, &self.queue, row)).await? else {
                return Ok(None);
            };
            row.body = body;
        }
        Ok(self.buffer.pop_front())
    }

    async fn read_from(&mut self, number: u64) -> Result<(), StoreError> {
        let queue_store = self.store.queue_store()?;
        let later = self.numbers.iter().skip(self.numbers.partition_point(|other| *other <= number));
        let batch: Vec<_> = [number].into_iter().chain(later.copied()).take(BATCH_SIZE).collect();
        let read = if self.needs_payloads {
            queue_store.read_dead_letters(&self.queue, batch.clone())
        } else {
            queue_store.__private_read_dead_letter_starts(&self.queue, batch.clone())
        };
        let rows = self.store.call(read).await?;
        let last_read = batch.into_iter().take(rows.len()).next_back().ok_or_else(missing_response)?;
        self.covered = Some(last_read);
        self.buffer = rows.into_iter().flatten().collect();
        Ok(())
    }
}

/// Returns a decodable body for a `row` that the store may have cut, or `None` if the row has been removed since.
async fn complete_body(
    store: &TimedStore,
    queue: &QueueName,
    row: &Listed,
) -> Result<Option<Bytes>, StoreError> {
    let is_archived = *queue == archive_queue();
    let body =
        if is_archived { archive::complete_start(&row.body) } else { Content::complete_start(&row.body) };
    if body.is_some() {
        return Ok(body);
    }
    // The fields before its payload are too long, or it is damaged.
    let mut whole = store.call(store.queue_store()?.read_dead_letters(queue, vec![row.number])).await?;
    Ok(whole.pop().flatten().map(|row| row.body))
}

impl Operator {
    /// Returns a cursor over the dead letters of `queue` that have these ascending `numbers`.
    pub(in crate::operator) fn rows_by_number(&self, queue: &QueueName, numbers: Vec<u64>) -> NumberedRows {
        let store = self.store.clone();
        let queue = queue.clone();
        NumberedRows { store, queue, numbers, buffer: VecDeque::new(), covered: None, needs_payloads: true }
    }

    /// Returns those of `numbers` whose dead letters have left `queue`.
    pub(crate) async fn removed_rows(
        &self,
        queue: &QueueName,
        numbers: &[u64],
    ) -> Result<Vec<u64>, StoreError> {
        let mut removed = Vec::new();
        let mut unread = numbers;
        while !unread.is_empty() {
            let rows =
                self.call(self.queue()?.__private_read_dead_letter_starts(queue, unread.to_vec())).await?;
            if rows.is_empty() {
                return Err(missing_response());
            }
            removed
                .extend(unread.iter().zip(&rows).filter(|(_, row)| row.is_none()).map(|(number, _)| *number));
            unread = unread.get(rows.len()..).unwrap_or_default();
        }
        Ok(removed)
    }

    /// Returns the numbers of all dead letters of `queue` in ascending order.
    pub(crate) async fn numbers(&self, queue: &QueueName) -> Result<Vec<u64>, StoreError> {
        let mut all = Vec::new();
        let mut from = Some(0);
        while let Some(start) = from {
            let page = self.call(self.queue()?.dead_letter_numbers(queue, start)).await?;
            from = page.last().and_then(|last| last.checked_add(1));
            all.extend(page);
        }
        Ok(all)
    }
}
