//! Archives, restores and deletes dead letters. A dead letter is written to its new location before it is removed
//! from the old one, so a crash can duplicate it but never lose it.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::audit::groups::Covered;
use super::queues::holder_wakes::HeldOrders;
use super::redrive::in_flight::OpenPlans;
use super::{Actor, DeadLetterInfo, Operator, Result, Selection, Task, join_calls};
use crate::clock::Timestamp;
use crate::error::{InvalidSetting, StoreError};
use crate::outbox::Content;
use crate::queue_format::StoredDeadLetter;
use crate::store::queue::{Entry, Listed, MAX_BYTES, QueueName};
use crate::store::system_tables::{archive_queue, encoding_error};

/// The number of dead letters that are moved or deleted in one step.
const BATCH_SIZE: usize = 256;

/// What a move does with the dead letters that a redrive is running.
#[derive(Clone, Copy)]
pub(super) enum InFlight {
    Leave,
    Move,
}

/// A row of the archive. This is a stored format.
#[derive(Serialize, Deserialize)]
struct Archived {
    queue: String,
    at: Timestamp,
    body: Bytes,
}

pub(super) fn unpack(row: &Listed) -> Option<(QueueName, Timestamp, Bytes)> {
    let Archived { queue, at, body } = postcard::from_bytes(&row.body).ok()?;
    Some((QueueName::new(queue).ok()?, at, body))
}

/// Decodes a row of the archive. `at` is the fallback time for an unreadable row.
pub(super) fn dead_letter(row: &Listed, at: Timestamp) -> (DeadLetterInfo, Option<StoredDeadLetter>) {
    let (queue, at, body) = unpack(row).unwrap_or_else(|| (archive_queue(), at, Bytes::new()));
    let (dead_letter, stored) = DeadLetterInfo::read(&queue, &Listed { body, ..row.clone() }, at);
    (DeadLetterInfo { is_archived: true, ..dead_letter }, stored)
}

/// Works like [`Content::complete_start`] for the start of a row of the archive.
pub(super) fn complete_start(start: &[u8]) -> Option<Bytes> {
    let ((queue, at, _body_len), body) =
        postcard::take_from_bytes::<(String, Timestamp, usize)>(start).ok()?;
    let archived = Archived { queue, at, body: Content::complete_start(body)? };
    postcard::to_vec(&archived).ok().map(Bytes::from)
}

impl Operator {
    /// Moves dead letters into the archive, and returns how many it has moved. Their keys stay marked as failed.
    ///
    /// A dead letter that a redrive is running stays in place, because archiving would not stop its message.
    ///
    /// # Errors
    /// When the store fails, or the selection is from the archive.
    pub async fn archive(&self, selection: &Selection, actor: &Actor) -> Result<u64> {
        self.begin_action("archive", selection, false, actor).await?;
        Ok(self.move_to_archive(selection, InFlight::Leave).await?)
    }

    pub(super) async fn move_to_archive(
        &self,
        selection: &Selection,
        in_flight: InFlight,
    ) -> Result<u64, StoreError> {
        let destination = |queue: &QueueName, row: &Listed| {
            let archived =
                Archived { queue: queue.to_string(), at: self.now_minus(row.age), body: row.body.clone() };
            Some((archive_queue(), postcard::to_vec(&archived).ok()?.into()))
        };
        self.move_all(selection, in_flight, destination).await
    }

    /// Moves archived dead letters back to their queues, and returns how many still existed.
    ///
    /// # Errors
    /// When the store fails, or the selection is not from the archive.
    pub async fn unarchive(&self, selection: &Selection, actor: &Actor) -> Result<u64> {
        self.begin_action("unarchive", selection, true, actor).await?;
        Ok(self
            .move_all(selection, InFlight::Move, |_, row| unpack(row).map(|(queue, _, body)| (queue, body)))
            .await?)
    }

    /// Deletes archived dead letters and their steps permanently, and returns how many still existed.
    ///
    /// # Errors
    /// When the store fails, or the selection is not from the archive.
    pub async fn delete(&self, selection: &Selection, actor: &Actor) -> Result<u64> {
        self.begin_action("delete", selection, true, actor).await?;
        let mut removed = 0;
        let mut done = 0;
        let mut steps = Vec::new();
        for (queue, part) in &selection.parts {
            self.store.remove_rows(queue, &part.duplicates).await?;
            for numbers in part.numbers().chunks(BATCH_SIZE) {
                steps.extend(self.steps_of_rows(queue, numbers).await?);
                removed += self.store.remove_rows(queue, numbers).await?;
                done += numbers.len() as u64;
                self.report_progress(Task::Deleting, done, selection.len() as u64);
            }
        }
        self.remove_discarded_steps(steps).await?;
        Ok(removed)
    }

    /// Checks that the selection is inside or outside the archive as `action` requires, and writes the audit entry.
    pub(super) async fn begin_action(
        &self,
        action: &str,
        selection: &Selection,
        needs_archived: bool,
        actor: &Actor,
    ) -> Result<()> {
        if selection.is_archived != needs_archived {
            let location = if needs_archived { "in" } else { "outside" };
            return Err(InvalidSetting::new(
                "selection",
                format!("must consist of dead letters {location} the archive to {action} them"),
            )
            .into());
        }
        let what = selection.description();
        let key = selection.key.as_ref();
        if !selection.is_empty() {
            self.append_audit_covering(actor, action, what, key, Covered::from_selection(selection)).await?;
        }
        Ok(())
    }

    /// Moves the selected dead letters, and returns how many it moved. `destination` returns the new queue and body
    /// of each.
    async fn move_all(
        &self,
        selection: &Selection,
        in_flight: InFlight,
        destination: impl Fn(&QueueName, &Listed) -> Option<(QueueName, Bytes)> + Sync,
    ) -> Result<u64, StoreError> {
        let mut moved = 0;
        let mut done = 0;
        for (from, part) in &selection.parts {
            let plans = match in_flight {
                InFlight::Leave => OpenPlans::read(self, from).await?,
                InFlight::Move => OpenPlans::default(),
            };
            let held = HeldOrders::read(self, from, part.dead_letters.len()).await;
            let mut rows = self.rows_by_number(from, part.numbers());
            let mut remaining = part.dead_letters.iter().peekable();
            while remaining.peek().is_some() {
                let left = plans.in_flight(self).await?;
                let mut numbers = Vec::new();
                let mut orders = Vec::new();
                let mut writes = Vec::new();
                let mut bytes = 0;
                while let Some((number, _)) =
                    remaining.next_if(|_| numbers.len() < BATCH_SIZE && bytes < MAX_BYTES)
                {
                    done += 1;
                    let Some(row) = rows.seek(*number).await?.filter(|_| !left.contains(number)) else {
                        continue;
                    };
                    let (queue, body) = destination(from, &row).ok_or_else(encoding_error)?;
                    let order = Content::decode(&body).unwrap_or_default().order_hash(row.id);
                    bytes += body.len();
                    numbers.push(row.number);
                    orders.extend(held.get(row.id));
                    let entry = Entry { queue, id: row.id, order, delay: Duration::ZERO, body };
                    writes.push(self.call(self.queue()?.bury(
                        entry,
                        row.reason.unwrap_or_default(),
                        row.history,
                    )));
                }
                join_calls(writes).await?;
                moved += self.store.remove_rows(from, &numbers).await?;
                self.wake_held_keys(from, orders).await;
                self.report_progress(Task::Moving, done, selection.len() as u64);
            }
            self.store.remove_rows(from, &part.duplicates).await?;
        }
        Ok(moved)
    }
}
