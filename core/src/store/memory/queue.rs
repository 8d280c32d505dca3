//! The queue of the store in memory. Its lock is taken before that of any key.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::{MemoryStore, lock, part_of};
use crate::claim::state::Change;
use crate::claim::{SettleAnswer, SettleRequest, Token};
use crate::error::StoreError;
use crate::store::queue::ordered::{self, Access, Queues};
use crate::store::queue::{
    self, AcceptAnswer, AcceptRequest, Attached, Counts, Entry, EntryId, History, Holding, Noting, Page,
    Place, Progress, QueueName, QueueStore, Take, Takings, Verdict, Which,
};

type Result<T> = std::result::Result<T, StoreError>;

#[derive(Default)]
pub(super) struct InMemory(Mutex<(Queues, BTreeMap<Vec<u8>, Bytes>)>);

/// Shows no body.
impl fmt::Debug for InMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InMemory").finish_non_exhaustive()
    }
}

impl MemoryStore {
    fn access<T>(&self, call: impl FnOnce(&mut Access<'_>) -> T) -> T {
        let (queues, rows) = &mut *self.queues.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut access = Access { queues, rows, now: self.time.now() };
        let answer = call(&mut access);
        // Numbers always can be encoded.
        let _ = access.save();
        answer
    }

    fn accept_all(&self, access: &mut Access<'_>, requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>> {
        let keys = &*self.keys;
        let mut parts: Vec<_> = keys.parts.iter().map(lock).collect();
        let mut new = Vec::new();
        for AcceptRequest { key, .. } in &requests {
            if parts.get(part_of(key)).is_some_and(|part| part.record(key).is_none()) && !new.contains(&key) {
                keys.counts
                    .add(key.scope())
                    .inspect_err(|_| new.iter().for_each(|key| keys.counts.subtract(key.scope())))?;
                new.push(key);
            }
        }
        let mut answers = Vec::with_capacity(requests.len());
        for request in requests {
            let Some(part) = parts.get_mut(part_of(&request.key)) else { continue };
            let (change, answer) =
                queue::accept(part.record(&request.key), &request, access.now, keys.next_fence());
            if change != Change::Keep {
                part.change(&request.key, change, keys);
                access.accept(request.entry)?;
            }
            answers.push(answer);
        }
        Ok(answers)
    }
}

#[async_trait]
impl QueueStore for MemoryStore {
    async fn settle_with(&self, requests: Vec<(SettleRequest, Attached)>) -> Vec<Result<SettleAnswer>> {
        let (requests, mut attached): (Vec<_>, Vec<_>) = requests.into_iter().unzip();
        self.access(|access| {
            self.settle_all(&requests, |at| {
                access.attach(attached.get_mut(at).map(std::mem::take).unwrap_or_default())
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

    async fn hold(&self, holder: Token, queues: Vec<(QueueName, Duration)>) -> Result<Vec<Holding>> {
        self.access(|access| access.hold(holder, queues))
    }

    async fn release(&self, holder: Token, queue: &QueueName, shards: Option<Vec<u32>>) -> Result<()> {
        self.access(|access| access.release(holder, queue, shards));
        Ok(())
    }

    async fn take(&self, take: Take) -> Result<Takings> {
        self.access(|access| access.take(&take))
    }

    async fn finish(&self, queue: &QueueName, verdicts: Vec<(Place, Verdict)>) -> Result<Vec<bool>> {
        self.access(|access| access.finish(queue, verdicts))
    }

    async fn note(&self, id: EntryId, noting: Noting) -> Result<Option<Progress>> {
        ordered::check(&noting)?;
        self.access(|access| access.note(id, noting))
    }

    async fn bury(&self, entry: Entry, reason: String, history: History) -> Result<()> {
        self.access(|access| access.bury(entry, reason, history))
    }

    async fn look(&self) -> Result<Vec<Counts>> {
        self.access(|access| access.look()).map(Counts::without_origins)
    }

    async fn list(
        &self,
        queue: &QueueName,
        which: Which,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<Page> {
        self.access(|access| access.list(queue, which, after, limit))
    }

    async fn resend(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        self.access(|access| access.unbury(queue, numbers, true))
    }

    async fn discard(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        self.access(|access| access.unbury(queue, numbers, false))
    }
}
