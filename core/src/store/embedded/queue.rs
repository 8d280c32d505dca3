//! The [`QueueStore`] implementation of the embedded store.
//!
//! Each call except `is_cancelled` goes through the writer thread as part of a batch, and returns once that batch is
//! durable. `take` therefore never returns an entry that a crash could undo. A batch that changes nothing is not
//! synced.

use std::fmt;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::oneshot;

use super::EmbeddedStore;
use super::disk::{Batch, Disk};
use super::engine::Engine;
use super::shared_state::closed_error;
use super::writer::{REMOVAL_BYTES, WriterJob};
use crate::claim::state::erase_outcome;
use crate::claim::{Fence, SettleAnswer, SettleRequest, Token};
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::store::queue::ordered::{self, QueueAccess, Rows};
use crate::store::queue::{
    AcceptAnswer, AcceptRequest, AmendRequest, BODY_START_LEN, Counts, EndDelayRequest, Entry, EntryId,
    EntryLocation, History, ListKind, Listed, NoteRequest, Page, Progress, QueueChanges, QueueName,
    QueueStore, ShardAssignment, Take, TakenBatch, Verdict,
};
use crate::store::system_tables::is_internal;

type Result<T> = std::result::Result<T, StoreError>;

/// A take of this many entries indicates a backlog. It is what one take returns for a blocked ordering key.
const BACKLOG_ENTRIES: usize = 32;

/// A queue change that is written atomically with a key's record.
#[derive(Debug)]
pub(super) enum QueueWrite {
    /// Messages that a handler sent. This is by far the most common case, so it is not boxed.
    Sent(Arc<[Entry]>),
    /// Messages that a handler sent, together with the removal of the entry that the handler processed.
    SentAndDone(Box<QueueChanges>),
    /// The entry of a key that is being accepted.
    Accepted(Box<Entry>),
    /// The removal or rescheduling of an accepted entry.
    Amended(Box<AmendRequest>),
}

impl QueueWrite {
    pub(super) fn from_changes(queue_changes: QueueChanges) -> Self {
        if queue_changes.done.is_none() {
            Self::Sent(queue_changes.entries)
        } else {
            Self::SentAndDone(Box::new(queue_changes))
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Sent(entries) => entries.iter().map(|entry| entry.body.len()).sum(),
            Self::SentAndDone(queue_changes) => queue_changes.bytes(),
            Self::Accepted(entry) => entry.body.len(),
            Self::Amended(_) => 0,
        }
    }

    pub(super) fn stage(self, access: &mut QueueAccess<'_>) -> Result<()> {
        match self {
            Self::Sent(entries) => access.attach(QueueChanges { entries, done: None }),
            Self::SentAndDone(queue_changes) => access.attach(*queue_changes),
            Self::Accepted(entry) => access.accept(*entry),
            Self::Amended(request) => access.amend(&request),
        }
    }
}

type QueueFn = dyn FnOnce(&mut QueueAccess<'_>) -> Result<()> + Send;

/// A queue operation to run on the writer thread, and the number of bytes that it writes. An error from the operation
/// poisons the store.
pub(super) struct QueueCall(pub(super) Box<QueueFn>, pub(super) usize);

impl fmt::Debug for QueueCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "QueueCall({} bytes)", self.1)
    }
}

/// A view of the disk with the writes of a pending batch applied on top.
pub(super) struct BatchOverlay<'a>(pub(super) &'a dyn Disk, pub(super) &'a mut Batch);

impl Rows for BatchOverlay<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        match self.1.get(key) {
            Some(value) => Ok(value.as_deref().map(Bytes::copy_from_slice)),
            None => self.0.get(key),
        }
    }

    fn scan(&self, prefix: &[u8], after: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>> {
        let mut after = Bytes::copy_from_slice(after.max(prefix));
        loop {
            let mut page = self.0.scan(prefix, &after, limit)?;
            // Batch entries that sort after the end of the disk's page belong to the next page.
            let end = page.last().map(|(key, _)| key.clone());
            let changes = self.1.range::<[u8], _>((Excluded(&*after), Unbounded));
            let changes = changes.take_while(|(key, _)| {
                end.as_ref().map_or(key.starts_with(prefix), |end| key.as_slice() <= &**end)
            });
            let set = changes.filter_map(|(key, value)| {
                Some((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value.as_ref()?)))
            });
            page.retain(|(key, _)| !self.1.contains_key(&**key));
            page.extend(set.take(limit));
            page.sort_by(|(one, _), (other, _)| one.cmp(other));
            page.truncate(limit);
            match end {
                Some(end) if page.is_empty() => after = end,
                _ => return Ok(page),
            }
        }
    }

    fn set(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.1.insert(key, value);
    }
}

impl<E: Engine> EmbeddedStore<E> {
    /// Runs `call` on the writer thread, and waits until its changes are durable. `bytes` is about how much it
    /// writes. A call with 0 does not wait for the commit interval.
    pub(super) async fn access<T: Send + 'static>(
        &self,
        bytes: usize,
        call: impl FnOnce(&mut QueueAccess<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (done, write_status) = oneshot::channel();
        let (response, receiver) = oneshot::channel();
        let call =
            QueueCall(Box::new(move |access| call(access).map(|value| drop(response.send(value)))), bytes);
        self.handle.permit().await?.send(WriterJob::Queue { call, done });
        self.handle.write_status(write_status).await?;
        receiver.await.map_err(|_| closed_error())
    }
}

#[async_trait]
impl<E: Engine> QueueStore for EmbeddedStore<E> {
    async fn settle_with(&self, requests: Vec<(SettleRequest, QueueChanges)>) -> Vec<Result<SettleAnswer>> {
        let (requests, queue_changes) = requests.into_iter().unzip();
        self.handle.settle_many(requests, queue_changes).await
    }

    async fn push(&self, entries: Vec<Entry>) -> Result<()> {
        let queue_changes = QueueChanges::from(entries);
        let _incoming = self.handle.shared.disk_usage.incoming(queue_changes.bytes());
        self.handle.check_incoming().await?;
        self.access(queue_changes.bytes(), |access| access.attach(queue_changes)).await
    }

    async fn __private_push_to_full_store(&self, entry: Entry) -> Result<()> {
        let queue_changes = QueueChanges::from(vec![entry]);
        self.access(queue_changes.bytes(), |access| access.attach(queue_changes)).await
    }

    async fn accept(&self, requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>> {
        self.handle.accept(&requests).await
    }

    async fn hold(&self, holder: Token, queues: Vec<(QueueName, Duration)>) -> Result<Vec<ShardAssignment>> {
        self.access(0, move |access| access.hold(holder, queues)).await
    }

    async fn release(&self, holder: Token, queue: &QueueName, shards: Option<Vec<u32>>) -> Result<()> {
        let queue = queue.clone();
        let release = move |access: &mut QueueAccess<'_>| {
            access.release(holder, &queue, shards);
            Ok(())
        };
        self.access(0, release).await
    }

    async fn take(&self, take: Take) -> Result<TakenBatch> {
        let batch = self.access(0, move |access| access.take(&take)).await?;
        if batch.entries.len() >= BACKLOG_ENTRIES {
            self.handle.backlog.fetch_max(batch.entries.len(), Relaxed);
        }
        Ok(batch)
    }

    async fn finish(&self, queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<Vec<bool>> {
        let queue = queue.clone();
        let backlog = self.handle.backlog.load(Relaxed);
        self.handle.backlog.store(backlog.saturating_sub(verdicts.len()), Relaxed);
        let bytes = if backlog > 0 { 0 } else { verdicts.len() * REMOVAL_BYTES };
        self.access(bytes, move |access| access.finish(&queue, verdicts)).await
    }

    async fn note(&self, id: EntryId, note_request: NoteRequest) -> Result<Option<Progress>> {
        ordered::check_note_len(&note_request)?;
        self.access(0, move |access| access.note(id, note_request)).await
    }

    /// Reads on the caller's thread, because the writer thread would make it wait for the sync of unrelated writes.
    async fn is_cancelled(&self, id: EntryId) -> Result<bool> {
        let shared = &self.handle.shared;
        shared.check_usable()?;
        let progress =
            shared.read_disk(|disk| ordered::progress(&BatchOverlay(disk, &mut Batch::new()), id))?;
        Ok(progress.is_some_and(|progress| progress.cancel))
    }

    async fn bury(&self, entry: Entry, reason: String, history: History) -> Result<()> {
        // Einmal's own rows are rare, and a worker that starts or stops waits only briefly for them.
        let bytes = if is_internal(&entry.queue) { 0 } else { entry.body.len() };
        self.access(bytes, move |access| access.push_dead_letter(entry, reason, history)).await
    }

    async fn look(&self) -> Result<Vec<Counts>> {
        self.access(0, |access| access.stats()).await.map(Counts::without_internal)
    }

    async fn list(
        &self,
        queue: &QueueName,
        list_kind: ListKind,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<Page> {
        let queue = queue.clone();
        self.access(0, move |access| access.list(&queue, list_kind, after, limit)).await
    }

    async fn dead_letter_numbers(&self, queue: &QueueName, from: u64) -> Result<Vec<u64>> {
        let queue = queue.clone();
        self.access(0, move |access| access.dead_letter_numbers(&queue, from)).await
    }

    async fn read_dead_letters(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<Vec<Option<Listed>>> {
        let queue = queue.clone();
        self.access(0, move |access| access.read_dead_letters(&queue, numbers, usize::MAX)).await
    }

    async fn __private_read_dead_letter_starts(
        &self,
        queue: &QueueName,
        numbers: Vec<u64>,
    ) -> Result<Vec<Option<Listed>>> {
        let queue = queue.clone();
        self.access(0, move |access| access.read_dead_letters(&queue, numbers, BODY_START_LEN)).await
    }

    async fn list_waiting(
        &self,
        queue: &QueueName,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<(Page, Vec<Duration>)> {
        let queue = queue.clone();
        self.access(0, move |access| access.list_waiting(&queue, after, limit)).await
    }

    async fn resend(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        let requeue = true;
        let queue = queue.clone();
        self.access(0, move |access| access.remove_dead_letters(&queue, numbers, requeue)).await
    }

    async fn discard(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        let requeue = false;
        let queue = queue.clone();
        self.access(0, move |access| access.remove_dead_letters(&queue, numbers, requeue)).await
    }

    async fn join_pool(&self, worker: Token, queue: &QueueName, lease: Duration) -> Result<Counts> {
        let queue = queue.clone();
        self.access(0, move |access| access.join_pool(worker, &queue, lease)).await
    }

    async fn finish_pooled(&self, queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<()> {
        let queue = queue.clone();
        self.access(0, move |access| access.finish_pooled(&queue, verdicts)).await
    }

    async fn end_delay(&self, request: EndDelayRequest) -> Result<bool> {
        self.access(0, move |access| access.end_delay(request)).await
    }

    async fn erase_outcome(&self, key: &DedupKey, generation: Fence) -> Result<bool> {
        let erase = || self.handle.shared.change(key, |record| erase_outcome(record, generation));
        self.handle.run(erase).await
    }

    async fn amend(&self, request: AmendRequest) -> Result<bool> {
        // If an outcome removes the entry between these two steps, the record refuses the amendment.
        let wanted = request.clone();
        let exists = self.access(0, move |access| access.contains(&wanted)).await?;
        Ok(exists && self.handle.amend(&request).await?)
    }
}
