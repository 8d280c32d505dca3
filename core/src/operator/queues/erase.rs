//! Finds the waiting jobs and messages that contain erased data, and cancels them if the erasure allows that.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;

use super::{EntryChange, Kind, MAX_PAGE_SIZE, StoredEntry, is_own_work};
use crate::error::StoreError;
use crate::operator::erase::{Match, Redaction};
use crate::operator::{Obstacle, Operator, Result, join_calls};
use crate::store::queue::{NoteRequest, QueueName};
use crate::store::system_tables::is_internal;

/// The ordering keys that an erasure has touched in one queue.
#[derive(Default)]
struct TouchedKeys {
    /// The keys that cancelled entries have left blocked.
    blocked: BTreeSet<u64>,
    /// The cancelled entries that were the first of a blocked key.
    heads: Vec<StoredEntry>,
}

impl Operator {
    /// A cancelled outbox message becomes a dead letter, which the caller must delete.
    pub(in crate::operator) async fn erase_entries(
        &self,
        queue: &QueueName,
        redaction: &mut Redaction<'_>,
    ) -> Result<()> {
        // The keys wake last, because a relay would otherwise deliver the matches behind a cancelled one.
        let mut keys = TouchedKeys::default();
        let erased = self.cancel_matches(queue, redaction, &mut keys).await;
        let mut cancelled = 0;
        let count = |follower: StoredEntry| cancelled += u64::from(redaction.is_cancelled(&follower.listed));
        let followers = self.read_followers(queue, &keys.heads, count).await;
        for orders in Vec::from_iter(keys.blocked).chunks(MAX_PAGE_SIZE) {
            self.wake_keys(queue, orders.to_vec()).await?;
        }
        redaction.report.released += followers?.count - cancelled;
        erased
    }

    /// Counts the messages that run when the dead letters with these `numbers` no longer hold their keys.
    pub(in crate::operator) async fn count_released(
        &self,
        queue: &QueueName,
        numbers: &[u64],
        redaction: &mut Redaction<'_>,
    ) -> Result<()> {
        if numbers.is_empty() || is_internal(queue) {
            return Ok(());
        }
        let mut cancelled = 0;
        let count = |follower: StoredEntry| cancelled += u64::from(redaction.is_cancelled(&follower.listed));
        let (_, followers) = self.followers_of_dead_letters(queue, numbers.to_vec(), count).await?;
        redaction.report.released += followers.count - cancelled;
        Ok(())
    }

    async fn cancel_matches(
        &self,
        queue: &QueueName,
        redaction: &mut Redaction<'_>,
        keys: &mut TouchedKeys,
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
                let id = stored.listed.id;
                if let Some(obstacle) = self.erase_entry(queue, stored, redaction, keys).await? {
                    redaction.leave(name, obstacle);
                } else {
                    redaction.report.cancelled += 1;
                    redaction.cancelled_entries.insert(id);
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
        keys: &mut TouchedKeys,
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
        let mut is_removed = true;
        if !redaction.is_preview {
            is_removed = match self.apply_cancellation(queue, &inspected).await? {
                EntryChange::Applied | EntryChange::NotFound => true,
                EntryChange::Requested => inspected.kind == Kind::Outgoing,
                EntryChange::Refused(_) => return Ok(Some(Obstacle::InFlight)),
            };
            keys.blocked.extend(self.key_left_blocked(queue, &inspected.stored).await?);
        }
        if inspected.stored.block.is_some() {
            keys.heads.push(inspected.stored);
        }
        Ok((!is_removed).then_some(Obstacle::InFlight))
    }
}
