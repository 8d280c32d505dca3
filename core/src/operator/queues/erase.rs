//! Finds the waiting jobs and messages that contain erased data, and cancels them if the erasure allows that.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;

use super::{EntryChange, Kind, MAX_PAGE_SIZE, StoredEntry, is_own_work};
use crate::error::StoreError;
use crate::operator::erase::{Match, Redaction};
use crate::operator::{Obstacle, Operator, Result, join_calls};
use crate::store::queue::{NoteRequest, QueueName};

impl Operator {
    /// A cancelled outbox message becomes a dead letter, which the caller must delete.
    pub(in crate::operator) async fn erase_entries(
        &self,
        queue: &QueueName,
        redaction: &mut Redaction<'_>,
    ) -> Result<()> {
        // The keys wake last, because a relay would otherwise deliver the matches behind a cancelled one.
        let mut blocked = BTreeSet::new();
        let erased = self.cancel_matches(queue, redaction, &mut blocked).await;
        for orders in Vec::from_iter(blocked).chunks(MAX_PAGE_SIZE) {
            self.wake_keys(queue, orders.to_vec()).await?;
        }
        erased
    }

    /// Adds the keys that cancelled entries have left blocked to `blocked`.
    async fn cancel_matches(
        &self,
        queue: &QueueName,
        redaction: &mut Redaction<'_>,
        blocked: &mut BTreeSet<u64>,
    ) -> Result<()> {
        let mut cursor = None;
        loop {
            let page = self.read_entries(queue, &mut cursor, MAX_PAGE_SIZE).await?;
            let notes = join_calls(page.iter().map(|stored| self.progress_note(stored)).collect()).await?;
            for (stored, note) in page.into_iter().zip(notes) {
                let matched = self.match_message((queue, &stored.listed), &note, redaction).await?;
                if matched == Match::None {
                    redaction.end_place(|| format!("entry \"{}\" of \"{}\"", stored.id(), queue.as_str()));
                    continue;
                }
                let name =
                    format!("entry {} of {}", redaction.quote(&stored.id()), redaction.quote(queue.as_str()));
                if matched == Match::Shared {
                    redaction.leave(name, Obstacle::SharedMessage);
                    continue;
                }
                let key = stored.key.clone();
                let body = stored.listed.body.clone();
                if let Some(obstacle) = self.erase_entry(queue, stored, redaction, blocked).await? {
                    redaction.leave(name, obstacle);
                } else {
                    redaction.report.cancelled += 1;
                    redaction.release_original(queue, &body);
                    redaction.list(name, redaction.matched_by((queue, &body), key.as_ref()));
                }
                redaction.add_key(key)?;
            }
            if cursor.is_none() {
                return Ok(());
            }
        }
    }

    async fn progress_note(&self, stored: &StoredEntry) -> Result<Bytes, StoreError> {
        if stored.key.is_none() {
            return Ok(Bytes::new());
        }
        Ok(self.call(self.queue()?.note(stored.listed.id, NoteRequest::Read)).await?.unwrap_or_default().note)
    }

    async fn erase_entry(
        &self,
        queue: &QueueName,
        stored: StoredEntry,
        redaction: &Redaction<'_>,
        blocked: &mut BTreeSet<u64>,
    ) -> Result<Option<Obstacle>> {
        let is_erased_with_dead_letters =
            (stored.is_redriven || stored.is_placeholder()) && !is_own_work(queue);
        if !redaction.erasure.cancels_pending && !is_erased_with_dead_letters {
            return Ok(Some(Obstacle::Pending));
        }
        let store_time = self.call(self.store.store_time()).await?;
        let inspected = self.inspect_entry(queue, stored, store_time, &HashSet::new()).await?;
        // An erasure is meant to destroy the only copy of a consumer's message.
        if inspected.kind != Kind::Consumed
            && inspected.kind.refusal_to_cancel(inspected.entry.state).is_some()
        {
            return Ok(Some(Obstacle::InFlight));
        }
        if redaction.is_preview {
            return Ok(None);
        }
        let is_removed = match self.apply_cancellation(queue, &inspected).await? {
            EntryChange::Applied | EntryChange::NotFound => true,
            EntryChange::Requested => inspected.kind == Kind::Outgoing,
            EntryChange::Refused(_) => return Ok(Some(Obstacle::InFlight)),
        };
        blocked.extend(self.key_left_blocked(queue, &inspected.stored).await?);
        Ok((!is_removed).then_some(Obstacle::InFlight))
    }
}
