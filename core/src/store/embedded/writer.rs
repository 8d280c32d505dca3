//! The one thread that writes.
//!
//! It takes whatever waits, makes one batch of it, applies it, syncs once, and only then lets anybody see or
//! hear of it. It never lingers: while one batch is synced the next one gathers by itself.
//!
//! A batch is durable as one, all of it or nothing: so the outcomes of an ordered group are never durable with a gap;
//! a handler's writes in the inbox and its outcome are one; the counts of keys are those of the records beside them.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};

use super::disk::{Batch, Log};
use super::journal::Slot;
use super::chunks::{self, EncodedRecord};
use super::purge::PurgePlan;
use super::queue::{QueueChange, QueueCall, BatchOverlay};
use super::encoding::{self, StoreMetadata};
use super::shared_state::{NextState, SharedState, Write, closed};
use super::tx::Effects;
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::{DedupKey, Scope};
use crate::store::queue::UNTIL_OUTCOME;
use crate::store::queue::ordered::{QueueAccess, Queues};

/// When a batch takes in no more: by its writes, by its bytes.
pub(super) const MAX_WRITES: usize = 4096;
pub(super) const MAX_BYTES: usize = 4 << 20;
/// The most calls that wait for the writer; the next one waits to be let in.
pub(super) const MAX_QUEUED_JOBS: usize = 4096;

#[derive(Debug)]
pub(super) enum WriterJob {
    /// Writes of keys, in their order.
    Write { writes: Vec<Write>, done: oneshot::Sender<Result<WriteStatus, StoreError>> },
    /// What a purge found.
    Purge { plan: PurgePlan, done: oneshot::Sender<Result<WriteStatus, StoreError>> },
    /// Handlers' writes, with their outcomes or alone.
    Commit { writes: Vec<Write>, effects: Effects, done: oneshot::Sender<Result<WriteStatus, StoreError>> },
    /// A call of the queue.
    Queue { call: QueueCall, done: oneshot::Sender<Result<WriteStatus, StoreError>> },
    /// Nothing any more.
    Close { done: oneshot::Sender<()> },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteStatus {
    Written,
    /// What the handler read has changed; nothing was written.
    Conflict,
}

/// Where what the disk holds is counted along.
#[derive(Debug)]
pub(super) struct Writer {
    pub(super) shared: Arc<SharedState>,
    pub(super) disk: Arc<dyn Log>,
    pub(super) metadata: StoreMetadata,
    /// Records on disk.
    pub(super) counts: HashMap<Scope, u64>,
    /// The last numbers given to appended values.
    pub(super) appended: HashMap<String, u64>,
    pub(super) last_list_id: u64,
    pub(super) queues: Queues,
}

/// A batch in the making.
#[derive(Default)]
pub(super) struct PendingBatch {
    pub(super) batch: Batch,
    /// Writes of keys, to be shown in the table once they are durable.
    written: Vec<Vec<Write>>,
    /// Keys that are listed without a write.
    relisted_keys: Vec<(Timestamp, DedupKey)>,
    counted: HashMap<Scope, u64>,
    pub(super) appended: HashMap<String, u64>,
    /// A queue could not be read, and nothing of this batch may be written.
    failed: Option<StoreError>,
}

/// Somebody who waits, and what to tell them if the batch becomes durable.
type Waiting = (oneshot::Sender<Result<WriteStatus, StoreError>>, Result<WriteStatus, StoreError>);

impl Writer {
    /// Runs until the last handle is gone or the store is closed.
    pub(super) fn run(mut self, mut jobs: mpsc::Receiver<WriterJob>) {
        let mut closing = None;
        while closing.is_none() {
            let Some(first) = jobs.blocking_recv() else { break };
            let (mut taken, mut writes, mut bytes) = (Vec::new(), 0, 0);
            let mut next = Some(first);
            while let Some(job) = next.take() {
                match job {
                    WriterJob::Close { done } => closing = Some(done),
                    job => {
                        let (more, len) = job.size();
                        (writes, bytes) = (writes + more, bytes + len);
                        taken.push(job);
                        if writes < MAX_WRITES && bytes < MAX_BYTES {
                            next = jobs.try_recv().ok();
                        }
                    }
                }
            }
            self.process_jobs(taken);
        }
        self.shut_down(jobs);
        if let Some(done) = closing {
            let _ = done.send(());
        }
    }

    fn process_jobs(&mut self, jobs: Vec<WriterJob>) {
        if let Err(error) = self.shared.check() {
            jobs.into_iter().for_each(|job| refuse(job, &error));
            return self.shared.abandon_writes();
        }
        let before = self.metadata.batch;
        let attempt = catch_unwind(AssertUnwindSafe(|| self.write(jobs)));
        let (result, waiting) = attempt.unwrap_or_else(|_| {
            let panicked = StoreError::new(StoreErrorKind::Corrupt, "the writer panicked");
            (Err(panicked), Vec::new())
        });
        match result {
            Ok(ended) => {
                for (done, write_status) in waiting {
                    let _ = done.send(write_status);
                }
                // Nobody waits for this: beside their records on the disk these notes say nothing.
                self.shared.journal.clear(ended);
                if self.metadata.batch != before
                    && let Err(error) = self.shared.journal.record_batch(self.metadata.batch)
                {
                    // The batch is durable. Only the check at the next opening knows less.
                    tracing::warn!(%error, "the last batch's number could not be noted");
                }
            }
            Err(cause) => {
                let error = self.shared.poison(cause);
                self.shared.abandon_writes();
                for (done, _) in waiting {
                    let _ = done.send(Err(error.clone()));
                }
            }
        }
    }

    /// Makes the jobs durable; then, and not before, shows them in the table. What is left is to clear the notes of
    /// claims that have ended.
    fn write(&mut self, jobs: Vec<WriterJob>) -> (Result<Vec<Slot>, StoreError>, Vec<Waiting>) {
        let (mut pending, mut waiting) = (PendingBatch::default(), Vec::with_capacity(jobs.len()));
        for job in jobs {
            match job {
                WriterJob::Write { writes, done } => {
                    self.stage(&mut pending, writes);
                    waiting.push((done, Ok(WriteStatus::Written)));
                }
                WriterJob::Purge { plan, done } => {
                    self.stage(&mut pending, plan.writes);
                    pending.batch.extend(plan.index);
                    pending.relisted_keys.extend(plan.relisted);
                    waiting.push((done, Ok(WriteStatus::Written)));
                }
                WriterJob::Queue { call, done } => {
                    self.with_queues(&mut pending, call.0);
                    waiting.push((done, Ok(WriteStatus::Written)));
                }
                WriterJob::Commit { writes, mut effects, done } => {
                    let attached = std::mem::take(&mut effects.attached);
                    let write_status = effects.stage(self, &mut pending);
                    if let Ok(WriteStatus::Written) = write_status {
                        self.with_queues(&mut pending, |access| {
                            attached.into_iter().try_for_each(|attached| access.attach(attached))
                        });
                        self.stage(&mut pending, writes);
                    } else {
                        writes.iter().for_each(|write| self.shared.abort_write(&write.key));
                    }
                    waiting.push((done, write_status));
                }
                WriterJob::Close { .. } => {}
            }
        }
        self.with_queues(&mut pending, |access| access.save());
        let written = match pending.failed.take() {
            Some(error) => Err(error),
            None if pending.batch.is_empty() => Ok(Vec::new()),
            None => self.make_durable(pending),
        };
        let publish = |written: Vec<Vec<Write>>| {
            let removes = written.iter().flatten().any(|write| matches!(write.next, NextState::Removed));
            let ended =
                written.into_iter().flatten().filter_map(|write| self.shared.finish_write(write)).collect();
            if removes {
                // Without a record beside it, a note would bring its claim back.
                self.shared.journal.clear(ended);
                return Vec::new();
            }
            ended
        };
        (written.map(publish), waiting)
    }

    fn with_queues(&mut self, pending: &mut PendingBatch, call: impl FnOnce(&mut QueueAccess<'_>) -> Result<(), StoreError>) {
        if pending.failed.is_none() {
            let rows = &mut BatchOverlay(&*self.disk, &mut pending.batch);
            pending.failed =
                call(&mut QueueAccess { queues: &mut self.queues, rows, now: self.shared.time.now() }).err();
        }
    }

    fn stage(&mut self, pending: &mut PendingBatch, mut writes: Vec<Write>) {
        let mut queue_changes = writes.iter_mut().filter_map(|write| write.queue_change.take());
        self.with_queues(pending, |access| queue_changes.try_for_each(|queue_change| queue_change.stage(access)));
        for write in &mut writes {
            let value = write.value.take();
            let is_put = value.is_some();
            chunks::stage(&mut pending.batch, &write.key, write.was_on_disk.unwrap_or_default(), value);
            if write.was_on_disk.is_some() == is_put {
                continue;
            }
            let scope = write.key.scope();
            if !pending.counted.contains_key(scope) {
                let count = self.counts.get(scope).copied().unwrap_or_default();
                pending.counted.insert(scope.clone(), count);
            }
            if let Some(count) = pending.counted.get_mut(scope) {
                *count = if is_put { count.saturating_add(1) } else { count.saturating_sub(1) };
            }
        }
        pending.written.push(writes);
    }

    fn make_durable(&mut self, pending: PendingBatch) -> Result<Vec<Vec<Write>>, StoreError> {
        let PendingBatch { mut batch, written, relisted_keys, counted, appended, .. } = pending;
        let due = written.iter().flatten();
        let due = due.filter_map(|write| Some((write.next.expires_at()?, &write.key)));
        // An accepted key is listed with its outcome.
        let never = self.shared.time.now().after(UNTIL_OUTCOME / 4 * 3);
        let due =
            due.filter(|(at, _)| *at < never).chain(relisted_keys.iter().map(|(at, key)| (*at, key))).collect();
        for (at, list) in encoding::expiry_lists(due) {
            batch.insert(self.new_list_key(at), Some(list));
        }
        for (scope, count) in &counted {
            let value = (*count > 0).then(|| encoding::encode(count)).transpose()?;
            batch.insert(encoding::count_key(scope.as_str()), value);
        }
        self.metadata.batch = self.metadata.batch.saturating_add(1);
        self.metadata.mark = self.shared.time.mark();
        batch.insert(encoding::METADATA_KEY.to_vec(), Some(encoding::encode(&self.metadata)?));

        let len = |value: &Option<Vec<u8>>| value.as_ref().map_or(0, Vec::len);
        let bytes = batch.iter().map(|(key, value)| key.len() + len(value)).sum();
        self.disk.apply(batch)?;
        self.disk.sync(self.shared.base.durability)?;
        self.shared.disk_usage.wrote(bytes, &*self.disk, self.shared.counts.keys());

        for (scope, count) in counted {
            if count == 0 {
                self.counts.remove(&scope);
            } else {
                self.counts.insert(scope, count);
            }
        }
        self.appended.extend(appended);
        Ok(written)
    }

    fn new_list_key(&mut self, at: Timestamp) -> Vec<u8> {
        self.last_list_id = self.last_list_id.saturating_add(1);
        encoding::expiry_key(at, self.last_list_id)
    }

    /// Refuses what is still waiting and gives the files back.
    fn shut_down(self, mut jobs: mpsc::Receiver<WriterJob>) {
        let _ = self.shared.fatal_error.set(closed());
        jobs.close();
        let error = self.shared.check().err().unwrap_or_else(closed);
        while let Some(job) = jobs.blocking_recv() {
            refuse(job, &error);
        }
        self.shared.abandon_writes();
        let Self { shared, disk, .. } = self;
        let held = shared.disk.write().unwrap_or_else(std::sync::PoisonError::into_inner).take();
        // a database's own end flushes and can take a second: it is waited for here and on no other thread.
        drop(held);
        if catch_unwind(AssertUnwindSafe(|| drop(disk))).is_err() {
            let (path, engine) = (shared.base.path.display(), shared.engine);
            tracing::error!(%path, "{engine} panicked while it was closed");
        }
    }
}

fn refuse(job: WriterJob, error: &StoreError) {
    match job {
        WriterJob::Write { done, .. }
        | WriterJob::Purge { done, .. }
        | WriterJob::Commit { done, .. }
        | WriterJob::Queue { done, .. } => {
            let _ = done.send(Err(error.clone()));
        }
        WriterJob::Close { done } => {
            let _ = done.send(());
        }
    }
}

impl WriterJob {
    fn writes(&self) -> &[Write] {
        match self {
            Self::Write { writes, .. } | Self::Commit { writes, .. } => writes,
            Self::Purge { plan, .. } => &plan.writes,
            Self::Queue { .. } | Self::Close { .. } => &[],
        }
    }

    fn size(&self) -> (usize, usize) {
        let writes = self.writes();
        let len = |write: &Write| {
            write.value.as_ref().map_or(0, EncodedRecord::len) + write.queue_change.as_ref().map_or(0, QueueChange::bytes)
        };
        let records: usize = writes.iter().map(len).sum();
        let more = match self {
            Self::Commit { effects, .. } => effects.bytes(),
            Self::Queue { call, .. } => call.1,
            Self::Write { .. } | Self::Purge { .. } | Self::Close { .. } => 0,
        };
        (writes.len(), records + more)
    }
}
