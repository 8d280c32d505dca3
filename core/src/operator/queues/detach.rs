//! Takes a retrying message out of its ordering key, so that it waits as if it had been stored under `overtake`. It
//! keeps its history and its due time, but its age starts again.
//!
//! No store call moves an entry, and an entry's ID can't wait twice. So the message is stored under a second ID as a
//! *backup*, removed from its key, and stored again under its own ID. Then the backup is removed. Each of these is an
//! ordinary entry that any worker runs, and the claim makes the message run once.
//!
//! Invariant: A message that is being detached has an entry at every moment.
//! Tested by `crash_at_any_write_of_a_release_loses_and_repeats_nothing`.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use super::StoredEntry;
use crate::claim::{Fence, Phase, Stage, Transition};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::operator::Operator;
use crate::outbox::Content;
use crate::queue_format::{entry_id, successors};
use crate::store::DedupStoreExt;
use crate::store::queue::{AcceptRequest, Entry, EntryId, Handover, HandoverKind, QueueName, Verdict};
use crate::store::system_tables::encoding_error;

/// This is a stored format.
fn backup_id(key: &DedupKey) -> EntryId {
    EntryId::named(key, Fence::default(), "einmal:backup")
}

impl StoredEntry {
    pub(super) fn is_backup(&self) -> bool {
        self.awaits_retry() && self.key.as_ref().is_some_and(|key| self.listed.id == backup_id(key))
    }
}

impl Operator {
    /// Detaches the `first` entry of a key, or continues from a backup that a crash has left. Returns `false` if that is
    /// not possible now, for example because its handler is running.
    pub(super) async fn detach(&self, queue: &QueueName, first: &StoredEntry) -> Result<bool, StoreError> {
        let (Some(key), Some(claimed_key)) = (&first.key, &first.claimed_key) else { return Ok(false) };
        let record = self.call(self.store.get(claimed_key)).await?;
        let record = match record.as_ref().map(|record| (&record.phase, record)) {
            Some((
                Phase::Released { .. } | Phase::InProgress { stage: Stage::Run, started: false, .. },
                record,
            )) => record,
            Some((Phase::InProgress { .. } | Phase::Owed(_), _)) => return Ok(false),
            Some(_) if first.is_backup() => {
                return self.finish_entry(queue, first, Verdict::Done).await.map(|()| true);
            }
            // A worker settles the entry of a message that has ended, or runs it if its record is gone.
            _ => return self.wake_keys(queue, vec![first.order()]).await.map(|()| false),
        };
        // A worker writes a delay to the record first, and then to the queue. A copy made in between would lose it.
        if let Phase::Released { not_before } = record.phase
            && first.block.is_some_and(|block| block.delay.is_zero())
            && not_before > self.call(self.store.store_time()).await?
        {
            return Ok(false);
        }
        let Ok(claim) = self.claim_for_change(claimed_key, Some(record)).await? else { return Ok(false) };
        let moved =
            if claim.stage == Stage::Run { self.move_entry(queue, key, first).await } else { Ok(false) };
        self.call(self.store.settle(&claim, Transition::Release { delay: Duration::ZERO })).await?;
        moved
    }

    async fn move_entry(
        &self,
        queue: &QueueName,
        key: &DedupKey,
        seen: &StoredEntry,
    ) -> Result<bool, StoreError> {
        // The entry may have run or moved before the claim.
        let first = self.first_entry(queue, seen.order()).await?;
        let Some(first) = first.filter(|first| first.listed.number == seen.listed.number) else {
            return Ok(false);
        };
        let backup = if first.is_backup() {
            first
        } else {
            let Some(backup) = self.store_unordered(queue, key, backup_id(key), &first).await? else {
                return Ok(false);
            };
            self.finish_entry(queue, &first, Verdict::Done).await?;
            self.wake_keys(queue, vec![first.order()]).await?;
            backup
        };
        if self.store_unordered(queue, key, entry_id(key), &backup).await?.is_none() {
            return Ok(false);
        }
        // The new entry has an empty note.
        if let Some(successor) = seen.claimed_key.as_ref().filter(|claimed_key| *claimed_key != key)
            && let Some(stand_in) = seen.stand_in()
        {
            successors::write(&self.store, &stand_in, std::slice::from_ref(successor)).await?;
        }
        self.finish_entry(queue, &backup, Verdict::Done).await.map(|()| true)
    }

    /// Stores the message of `source` under `id` without an ordering key, and returns that entry. The call can be
    /// repeated. Returns `None` if `id` still waits in an ordering key.
    async fn store_unordered(
        &self,
        queue: &QueueName,
        key: &DedupKey,
        id: EntryId,
        source: &StoredEntry,
    ) -> Result<Option<StoredEntry>, StoreError> {
        let content = Content::decode(&source.listed.body).ok_or_else(encoding_error)?;
        let body = Content { ordering_key: None, is_ordered_by_key: false, ..content }
            .encode()
            .ok_or_else(encoding_error)?;
        let order = xxh3_64(id.as_bytes());
        let entry = Entry { queue: queue.clone(), id, order, delay: Duration::ZERO, body };
        let handover = Handover {
            request: AcceptRequest { key: key.clone(), fingerprint: None, failed_in: None, entry },
            // This is the only kind that is stored although its dedup key is accepted already.
            kind: HandoverKind::Placeholder,
            delay: source.block.map(|block| block.delay).unwrap_or_default(),
            history: source.listed.history.clone(),
        };
        self.call(self.queue()?.hand_over(vec![handover])).await?;
        Ok(self.first_entry(queue, order).await?.filter(|stored| stored.listed.id == id))
    }
}
