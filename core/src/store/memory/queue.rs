//! The [`QueueStore`] implementation of the in-memory store. To avoid deadlocks, the queue lock is always taken
//! before any shard lock.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::{MemoryStore, Shard, lock, shard_index};
use crate::claim::state::{self, Change};
use crate::claim::{Fence, SettleAnswer, SettleRequest, Token};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::store::queue::ordered::{self, QueueAccess, Queues};
use crate::store::queue::{
    self, AcceptAnswer, AcceptRequest, AmendRequest, BlockedKeysPage, Counts, EndDelayRequest, Entry,
    EntryId, EntryLocation, FirstEntry, Handover, HandoverResponse, History, InOrderQueue, ListKind, Listed,
    NoteRequest, Page, Progress, QueueChanges, QueueName, QueueStore, ShardAssignment, Take, TakenBatch,
    Verdict, Wake,
};

type Result<T> = std::result::Result<T, StoreError>;

/// The in-memory state of the queues, and their rows.
#[derive(Default)]
pub(super) struct MemoryQueues(pub(super) Mutex<(Queues, BTreeMap<Vec<u8>, Bytes>)>);

/// Omits the message bodies.
impl fmt::Debug for MemoryQueues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryQueues").finish_non_exhaustive()
    }
}

impl MemoryStore {
    fn access<T>(&self, call: impl FnOnce(&mut QueueAccess<'_>) -> T) -> T {
        let (queues, rows) = &mut *self.queues.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut access = QueueAccess { queues, rows, now: self.time.now() };
        let response = call(&mut access);
        // Saving only encodes counters, which cannot fail.
        let _ = access.save();
        response
    }

    /// Adds the keys that have no record to the key counts: all of them, or none if one would exceed a limit.
    fn count_new_keys<'a>(
        &self,
        shards: &[MutexGuard<'_, Shard>],
        keys: impl Iterator<Item = &'a DedupKey>,
    ) -> Result<()> {
        let counts = &self.keys.counts;
        let mut new = Vec::new();
        for key in keys {
            if shards.get(shard_index(key)).is_some_and(|shard| shard.record(key).is_none())
                && !new.contains(&key)
            {
                counts
                    .add(key.scope())
                    .inspect_err(|_| new.iter().for_each(|key| counts.subtract(key.scope())))?;
                new.push(key);
            }
        }
        Ok(())
    }

    fn hand_over_all(
        &self,
        access: &mut QueueAccess<'_>,
        requests: &[Handover],
    ) -> Result<Vec<HandoverResponse>> {
        let keys = &*self.keys;
        let mut shards: Vec<_> = keys.shards.iter().map(lock).collect();
        let decide = |Handover { request, .. }: &Handover| {
            let record = shards.get(shard_index(&request.key)).and_then(|shard| shard.record(&request.key));
            queue::accept(record, request, access.now, keys.next_fence())
        };
        let (changes, decisions): (Vec<_>, Vec<_>) =
            requests.iter().filter(|handover| handover.accepts_key()).map(decide).unzip();
        let responses = access.decide_handovers(requests, decisions)?;
        let decided = requests.iter().zip(&responses).filter(|(handover, _)| handover.accepts_key());
        let accepted: Vec<_> = decided
            .zip(changes)
            .filter(|((_, response), _)| **response == HandoverResponse::Stored)
            .map(|((handover, _), change)| (&handover.request.key, change))
            .collect();
        self.count_new_keys(&shards, accepted.iter().map(|(key, _)| *key))?;
        for (key, change) in accepted {
            if let Some(shard) = shards.get_mut(shard_index(key)) {
                shard.change(key, change, keys);
            }
        }
        access.store_handovers(requests, &responses).map(|()| responses)
    }

    fn accept_all(
        &self,
        access: &mut QueueAccess<'_>,
        requests: Vec<AcceptRequest>,
    ) -> Result<Vec<AcceptAnswer>> {
        let keys = &*self.keys;
        let mut shards: Vec<_> = keys.shards.iter().map(lock).collect();
        self.count_new_keys(&shards, requests.iter().map(|request| &request.key))?;
        let mut responses = Vec::with_capacity(requests.len());
        for request in requests {
            let Some(shard) = shards.get_mut(shard_index(&request.key)) else { continue };
            let (change, response) =
                queue::accept(shard.record(&request.key), &request, access.now, keys.next_fence());
            if change != Change::Keep {
                shard.change(&request.key, change, keys);
                access.accept(request.entry)?;
            }
            responses.push(response);
        }
        Ok(responses)
    }
}

#[async_trait]
impl QueueStore for MemoryStore {
    async fn settle_with(&self, requests: Vec<(SettleRequest, QueueChanges)>) -> Vec<Result<SettleAnswer>> {
        let (requests, mut queue_changes): (Vec<_>, Vec<_>) = requests.into_iter().unzip();
        self.access(|access| {
            self.settle_all(&requests, |index| {
                access.attach(queue_changes.get_mut(index).map(std::mem::take).unwrap_or_default())
            })
        })
    }

    async fn push(&self, entries: Vec<Entry>) -> Result<()> {
        self.access(|access| access.attach(entries.into()))
    }

    async fn accept(&self, requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>> {
        self.access(|access| {
            self.keys.purge(access.now, requests.len());
            self.accept_all(access, requests)
        })
    }

    async fn hold(&self, holder: Token, queues: Vec<(QueueName, Duration)>) -> Result<Vec<ShardAssignment>> {
        self.access(|access| access.hold(holder, queues))
    }

    async fn release(&self, holder: Token, queue: &QueueName, shards: Option<Vec<u32>>) -> Result<()> {
        self.access(|access| access.release(holder, queue, shards));
        Ok(())
    }

    async fn take(&self, take: Take) -> Result<TakenBatch> {
        self.access(|access| access.take(&take))
    }

    async fn finish(&self, queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<Vec<bool>> {
        self.access(|access| access.finish(queue, verdicts))
    }

    async fn note(&self, id: EntryId, note_request: NoteRequest) -> Result<Option<Progress>> {
        ordered::check_note_len(&note_request)?;
        self.access(|access| access.note(id, note_request))
    }

    async fn bury(&self, entry: Entry, reason: String, history: History) -> Result<()> {
        self.access(|access| access.push_dead_letter(entry, reason, history))
    }

    async fn look(&self) -> Result<Vec<Counts>> {
        self.access(|access| access.stats()).map(Counts::without_internal)
    }

    async fn list(
        &self,
        queue: &QueueName,
        list_kind: ListKind,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<Page> {
        self.access(|access| access.list(queue, list_kind, after, limit))
    }

    async fn dead_letter_numbers(&self, queue: &QueueName, from: u64) -> Result<Vec<u64>> {
        self.access(|access| access.dead_letter_numbers(queue, from))
    }

    async fn read_dead_letters(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<Vec<Option<Listed>>> {
        self.access(|access| access.read_dead_letters(queue, numbers, usize::MAX))
    }

    async fn list_waiting(
        &self,
        queue: &QueueName,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<(Page, Vec<Duration>)> {
        self.access(|access| access.list_waiting(queue, after, limit))
    }

    async fn resend(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        let requeue = true;
        self.access(|access| access.remove_dead_letters(queue, numbers, requeue))
    }

    async fn discard(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        let requeue = false;
        self.access(|access| access.remove_dead_letters(queue, numbers, requeue))
    }

    async fn join_pool(&self, worker: Token, queue: &QueueName, lease: Duration) -> Result<Counts> {
        self.access(|access| access.join_pool(worker, queue, lease))
    }

    async fn finish_pooled(&self, queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<()> {
        self.access(|access| access.finish_pooled(queue, verdicts))
    }

    async fn end_delay(&self, request: EndDelayRequest) -> Result<bool> {
        self.access(|access| access.end_delay(request))
    }

    async fn erase_outcome(&self, key: &DedupKey, generation: Fence) -> Result<bool> {
        let mut shard = self.keys.lock(key);
        let (change, is_erased) = state::erase_outcome(shard.record(key), generation);
        shard.change(key, change, &self.keys);
        Ok(is_erased)
    }

    async fn amend(&self, request: AmendRequest) -> Result<bool> {
        self.access(|access| {
            let Some(mut shard) = self.keys.shards.get(shard_index(&request.key)).map(lock) else {
                return Ok(false);
            };
            match queue::amend(shard.record(&request.key), request.amendment, access.now) {
                Some(record) if access.contains(&request)? => {
                    shard.change(&request.key, Change::Put(record), &self.keys);
                    access.amend(&request).map(|()| true)
                }
                _ => Ok(false),
            }
        })
    }
}

#[async_trait]
impl InOrderQueue for MemoryStore {
    async fn hand_over(&self, requests: Vec<Handover>) -> Result<Vec<HandoverResponse>> {
        self.access(|access| {
            self.keys.purge(access.now, requests.len());
            self.hand_over_all(access, &requests)
        })
    }

    async fn take_in_order(&self, worker: Token, take: Take) -> Result<TakenBatch> {
        self.access(|access| access.take_in_order(worker, take))
    }

    async fn blocked_keys(
        &self,
        queue: &QueueName,
        after: Option<u64>,
        limit: usize,
    ) -> Result<BlockedKeysPage> {
        Ok(self.access(|access| access.blocked_keys(queue, after, limit)))
    }

    async fn first_entries(&self, queue: &QueueName, orders: Vec<u64>) -> Result<Vec<Option<FirstEntry>>> {
        self.access(|access| access.first_entries(queue, orders))
    }

    async fn count_blocked_keys(&self, queue: &QueueName) -> Result<u64> {
        Ok(self.access(|access| access.count_blocked_keys(queue)))
    }

    async fn __private_next_due(&self, queues: &[QueueName]) -> Result<Vec<Duration>> {
        Ok(self.access(|access| access.next_due(queues)))
    }

    async fn __private_next_with_id(
        &self,
        queue: &QueueName,
        id: EntryId,
        after: u64,
    ) -> Result<Option<(Listed, Duration)>> {
        self.access(|access| access.next_with_id(queue, id, after))
    }

    async fn prioritize(&self, queue: &QueueName, orders: Vec<u64>) -> Result<()> {
        self.access(|access| {
            access.prioritize(queue, &orders);
            Ok(())
        })
    }

    async fn wake(&self, queue: &QueueName, keys: Wake) -> Result<u64> {
        self.access(|access| access.wake(queue, &keys))
    }
}
