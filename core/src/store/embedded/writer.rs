//! The writer thread, which performs all writes of an embedded store using group commit.
//!
//! It combines the waiting jobs into one batch, applies the batch and syncs once. Only then does it publish the
//! changes and notify the callers.
//!
//! A batch is atomic. As a result, the durable outcomes of an ordered group never have a gap, an inbox handler's
//! writes are stored together with its outcome, and the stored key counts always match the records.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{mpsc, oneshot};

use super::batching::Batcher;
use super::chunks::{self, EncodedRecord};
use super::disk::{Batch, Log};
use super::encoding::{self, StoreMetadata};
use super::in_order::ReservedHandovers;
use super::journal::Slot;
use super::periods::PeriodChanges;
use super::purge::PurgePlan;
use super::queue::{BatchOverlay, QueueCall, QueueWrite};
use super::shared_state::{NextState, SharedState, Write, closed_error};
use super::steps;
use super::tx::Effects;
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::{DedupKey, Scope};
use crate::store::queue::UNTIL_OUTCOME;
use crate::store::queue::ordered::{QueueAccess, Queues};

/// A batch takes no more jobs once it has this many writes or this many bytes.
pub(super) const MAX_WRITES: usize = 4096;
pub(super) const MAX_BYTES: usize = 4 << 20;
/// What the removal of an entry from a queue or a tree counts towards the size of a batch.
pub(super) const REMOVAL_BYTES: usize = 512;
/// The capacity of the writer's queue. Further callers wait for a free slot.
pub(super) const MAX_QUEUED_JOBS: usize = 4096;

#[derive(Debug)]
pub(super) enum WriterJob {
    /// Changes to records, applied in order.
    Write { writes: Vec<Write>, done: oneshot::Sender<Result<WriteStatus, StoreError>> },
    /// The changes that a purge has planned.
    Purge { plan: PurgePlan, done: oneshot::Sender<Result<WriteStatus, StoreError>> },
    /// An inbox transaction, with or without outcomes.
    Commit { writes: Vec<Write>, effects: Effects, done: oneshot::Sender<Result<WriteStatus, StoreError>> },
    /// An operation on steps, after which all changes to steps are durable.
    Steps { call: QueueCall, done: oneshot::Sender<Result<WriteStatus, StoreError>> },
    /// A queue operation, or a removal of steps that can be deferred.
    Queue { call: QueueCall, done: oneshot::Sender<Result<WriteStatus, StoreError>> },
    /// Messages that must wait in the queue.
    HandOver { handovers: ReservedHandovers, done: oneshot::Sender<Result<WriteStatus, StoreError>> },
    /// Shuts down the writer.
    Close { done: oneshot::Sender<()> },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteStatus {
    Written,
    /// A value that the transaction read has changed, so nothing was written.
    Conflict,
}

/// The state of the writer thread, including cached copies of the counters on disk.
#[derive(Debug)]
pub(super) struct Writer {
    pub(super) shared: Arc<SharedState>,
    pub(super) disk: Arc<dyn Log>,
    pub(super) metadata: StoreMetadata,
    /// The number of records on disk, per scope.
    pub(super) counts: HashMap<Scope, u64>,
    /// The last sequence number that `append` assigned, per tree.
    pub(super) appended: HashMap<String, u64>,
    /// The sequence number in the key of the last expiry list.
    pub(super) last_list_id: u64,
    pub(super) queues: Queues,
    /// Removals of steps, which do not justify a sync of their own. The next batch starts with them.
    pub(super) deferred: Batch,
}

/// The batch that is being assembled.
#[derive(Default)]
pub(super) struct PendingBatch {
    pub(super) batch: Batch,
    /// The record changes to publish in the key table once they are durable.
    written: Vec<Vec<Write>>,
    /// Keys to add to the expiry index although their records do not change.
    relisted_keys: Vec<(Timestamp, DedupKey)>,
    /// The new record counts of the scopes that this batch changes.
    changed_counts: HashMap<Scope, u64>,
    periods: PeriodChanges,
    /// The numbers of records that this batch purges by period.
    purged: Vec<(Scope, u64)>,
    /// The new append sequence numbers of the trees that this batch appends to.
    pub(super) appended: HashMap<String, u64>,
    /// The error from a failed queue operation. If it is set, no part of the batch may be written.
    failed: Option<StoreError>,
}

/// A waiting caller, and the result to send to it if the batch becomes durable.
type Waiting = (oneshot::Sender<Result<WriteStatus, StoreError>>, Result<WriteStatus, StoreError>);

impl Writer {
    /// Processes jobs until the last handle is dropped or the store is closed.
    pub(super) fn run(mut self, jobs: mpsc::Receiver<WriterJob>) {
        let mut batcher = Batcher::new(jobs, self.shared.base.commit_interval);
        let mut closing = None;
        while closing.is_none() {
            let mut batch = batcher.next_batch();
            match batch.pop() {
                None => break,
                Some(WriterJob::Close { done }) => closing = Some(done),
                Some(job) => batch.push(job),
            }
            if self.process_jobs(batch) {
                batcher.hurry();
            }
        }
        if !self.deferred.is_empty() {
            let call = QueueCall(Box::new(|_| Ok(())), 0);
            self.process_jobs(vec![WriterJob::Steps { call, done: oneshot::channel().0 }]);
        }
        self.shut_down(batcher.jobs);
        if let Some(done) = closing {
            let _ = done.send(());
        }
    }

    /// Returns whether a transaction had a conflict.
    fn process_jobs(&mut self, jobs: Vec<WriterJob>) -> bool {
        if let Err(error) = self.shared.check_usable() {
            jobs.into_iter().for_each(|job| refuse(job, &error));
            self.shared.abandon_writes();
            return false;
        }
        let before = self.metadata.batch;
        let attempt = catch_unwind(AssertUnwindSafe(|| self.write(jobs)));
        let (result, waiting) = attempt.unwrap_or_else(|_| {
            let panicked = StoreError::new(StoreErrorKind::Corrupt, "the store's writer thread panicked");
            (Err(panicked), Vec::new())
        });
        let has_conflict = waiting.iter().any(|(_, status)| matches!(status, Ok(WriteStatus::Conflict)));
        match result {
            Ok(finished_slots) => {
                self.shared.steps.end_batch(&self.deferred);
                for (done, write_status) in waiting {
                    let _ = done.send(write_status);
                }
                // Callers need not wait for this, because the durable records already supersede these start markers.
                self.shared.journal.clear(finished_slots);
                if self.metadata.batch != before
                    && let Err(error) = self.shared.journal.record_batch(self.metadata.batch)
                {
                    // The batch is still durable. Only the check for lost batches at the next open is weaker.
                    tracing::warn!(%error, "the number of the last batch could not be written to the journal");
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
        has_conflict
    }

    /// Makes the jobs durable, and only then publishes their changes in the key table. Returns the journal slots that
    /// still need to be cleared, and the callers to notify.
    fn write(&mut self, jobs: Vec<WriterJob>) -> (Result<Vec<Slot>, StoreError>, Vec<Waiting>) {
        let mut pending = PendingBatch::default();
        let mut waiting = Vec::with_capacity(jobs.len());
        let mut period_purge = None;
        let mut flushes_early = false;
        let mut writes_time = false;
        pending.batch = std::mem::take(&mut self.deferred);
        let syncs_steps =
            jobs.iter().any(|job| matches!(job, WriterJob::Steps { .. } | WriterJob::Purge { .. }));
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
                    period_purge =
                        (plan.period_limit > 0).then_some((plan.period_limit, plan.purged_by_period));
                    flushes_early |= plan.flushes_early;
                    writes_time = self.shared.downtime.needs_write(self.shared.time.now());
                    waiting.push((done, Ok(WriteStatus::Written)));
                }
                WriterJob::Queue { call, done } | WriterJob::Steps { call, done } => {
                    self.with_queues(&mut pending, call.0);
                    waiting.push((done, Ok(WriteStatus::Written)));
                }
                WriterJob::HandOver { handovers, done } => {
                    handovers.stage(self, &mut pending);
                    waiting.push((done, Ok(WriteStatus::Written)));
                }
                WriterJob::Commit { writes, mut effects, done } => {
                    let queue_changes = std::mem::take(&mut effects.queue_changes);
                    let write_status = effects.stage(self, &mut pending);
                    if let Ok(WriteStatus::Written) = write_status {
                        self.with_queues(&mut pending, |access| {
                            queue_changes
                                .into_iter()
                                .try_for_each(|queue_changes| access.attach(queue_changes))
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
        let written =
            match pending.failed.take().or_else(|| self.stage_periods(&mut pending, period_purge).err()) {
                Some(error) => Err(error),
                None if pending.batch.is_empty() && !writes_time => Ok(Vec::new()),
                None if !syncs_steps && steps::can_defer(&pending.batch) => {
                    self.deferred = pending.batch;
                    Ok(Vec::new())
                }
                None => self.make_durable(pending),
            };
        let written = match written {
            Ok(written) if flushes_early => self.shared.flush_early(&*self.disk).map(|()| written),
            written => written,
        };
        let publish = |written: Vec<Vec<Write>>| {
            let removes_records =
                written.iter().flatten().any(|write| matches!(write.next, NextState::Removed));
            let finished_slots =
                written.into_iter().flatten().filter_map(|write| self.shared.finish_write(write)).collect();
            if removes_records {
                // Clear the markers before notifying callers. A marker whose record was deleted would restore its
                // claim after a crash.
                self.shared.journal.clear(finished_slots);
                return Vec::new();
            }
            finished_slots
        };
        (written.map(publish), waiting)
    }

    /// Runs a queue operation on the pending batch, unless an earlier queue operation of that batch has failed.
    pub(super) fn with_queues(
        &mut self,
        pending: &mut PendingBatch,
        call: impl FnOnce(&mut QueueAccess<'_>) -> Result<(), StoreError>,
    ) {
        if pending.failed.is_none() {
            let rows = &mut BatchOverlay(&*self.disk, &mut pending.batch);
            pending.failed =
                call(&mut QueueAccess { queues: &mut self.queues, rows, now: self.shared.time.now() }).err();
        }
    }

    /// Adds the record changes and their queue changes to the pending batch, and updates its record counts.
    pub(super) fn stage(&mut self, pending: &mut PendingBatch, mut writes: Vec<Write>) {
        let mut queue_writes = writes.iter_mut().filter_map(|write| write.queue_write.take());
        self.with_queues(pending, |access| {
            queue_writes.try_for_each(|queue_write| queue_write.stage(access))
        });
        for write in &mut writes {
            let value = write.value.take();
            let is_put = value.is_some();
            chunks::stage(
                self.shared.format,
                &mut pending.batch,
                &write.key,
                write.was_on_disk.unwrap_or_default().chunks,
                value,
            );
            let scope = write.key.scope();
            if write.was_on_disk.take_if(|old| self.shared.is_purged(*old)).is_some() {
                // The old record was purged after it was read, so the key has become a new key.
                self.shared.counts.add_admitted(scope);
            }
            if let Some(period) = write.was_on_disk.and_then(|old| old.period) {
                pending.periods.add(period, scope, -1);
            }
            if let NextState::Counted(period) = write.next {
                pending.periods.add(period, scope, 1);
            }
            match (write.was_on_disk, is_put) {
                (None, true) => *self.pending_count(pending, scope) += 1,
                (Some(_), false) => self.count_removals(pending, scope, 1),
                _ => {}
            }
        }
        pending.written.push(writes);
    }

    fn pending_count<'a>(&self, pending: &'a mut PendingBatch, scope: &Scope) -> &'a mut u64 {
        let stored = || self.counts.get(scope).copied().unwrap_or_default();
        pending.changed_counts.entry(scope.clone()).or_insert_with(stored)
    }

    fn count_removals(&self, pending: &mut PendingBatch, scope: &Scope, records: u64) {
        let count = self.pending_count(pending, scope);
        *count = count.saturating_sub(records);
        self.shared.purge.count_removals(records);
    }

    /// Adds the changed periods to the batch. `purge` has the limit of a purge, and receives its result.
    fn stage_periods(
        &self,
        pending: &mut PendingBatch,
        purge: Option<(u64, Arc<AtomicU64>)>,
    ) -> Result<(), StoreError> {
        if let Some((periods, (limit, total))) = self.shared.periods.as_ref().zip(purge) {
            let until = self.shared.downtime.timeline.purge_until(self.shared.time.now());
            let purged = periods.expire(&*self.disk, &mut pending.periods, limit, until)?;
            for (scope, records) in &purged {
                self.count_removals(pending, scope, *records);
                total.fetch_add(*records, Ordering::Relaxed);
            }
            pending.purged = purged;
        }
        pending.periods.stage(&*self.disk, &mut pending.batch)
    }

    fn make_durable(&mut self, pending: PendingBatch) -> Result<Vec<Vec<Write>>, StoreError> {
        let PendingBatch { mut batch, written, relisted_keys, changed_counts, appended, .. } = pending;
        let due = written.iter().flatten();
        let due = due.filter_map(|write| Some((write.next.indexed_at()?, &write.key)));
        // An accepted key does not expire, so it enters the expiry index only when its outcome is written. Its expiry
        // time is `UNTIL_OUTCOME` after its acceptance, so any time beyond three quarters of that span counts as
        // "never".
        let never = self.shared.time.now().after(UNTIL_OUTCOME / 4 * 3);
        let due = due
            .filter(|(at, _)| *at < never)
            .chain(relisted_keys.iter().map(|(at, key)| (*at, key)))
            .collect();
        let lists = encoding::expiry_lists(self.shared.format, due);
        let first_due = lists.first().map_or(Timestamp::MAX, |(at, _)| *at);
        for (at, list) in lists {
            batch.insert(self.new_list_key(at), Some(list));
        }
        for (scope, count) in &changed_counts {
            let value = (*count > 0).then(|| encoding::encode(count)).transpose()?;
            batch.insert(encoding::count_key(scope.as_str()), value);
        }
        self.metadata.batch = self.metadata.batch.saturating_add(1);
        self.metadata.mark = self.shared.time.mark();
        self.shared.downtime.stage(&mut batch, self.metadata.mark.store_time)?;
        batch.insert(encoding::METADATA_KEY.to_vec(), Some(encoding::encode(&self.metadata)?));

        let len = |value: &Option<Vec<u8>>| value.as_ref().map_or(0, Vec::len);
        let bytes = batch.iter().map(|(key, value)| key.len() + len(value)).sum();
        self.shared.disk_usage.before_write(bytes);
        self.disk.apply(batch)?;
        self.disk.sync(self.shared.base.durability)?;
        self.shared.purge.scan_from(first_due);
        if let Some(periods) = &self.shared.periods {
            periods.publish(&pending.periods, &self.shared.table);
        }
        for (scope, records) in pending.purged {
            self.shared.counts.subtract_many(&scope, usize::try_from(records).unwrap_or(usize::MAX));
        }
        self.shared.disk_usage.count_written(bytes, &*self.disk, &self.shared.journal);

        for (scope, count) in changed_counts {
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

    /// Rejects the remaining jobs and closes the files.
    fn shut_down(self, mut jobs: mpsc::Receiver<WriterJob>) {
        let _ = self.shared.fatal_error.set(closed_error());
        jobs.close();
        let error = self.shared.check_usable().err().unwrap_or_else(closed_error);
        while let Some(job) = jobs.blocking_recv() {
            refuse(job, &error);
        }
        self.shared.abandon_writes();
        let Self { shared, disk, .. } = self;
        let held = shared.disk.write().unwrap_or_else(std::sync::PoisonError::into_inner).take();
        // Closing a database flushes it and can take a second, so that must happen on this thread.
        drop(held);
        if catch_unwind(AssertUnwindSafe(|| drop(disk))).is_err() {
            let path = shared.base.path.display();
            let engine = shared.engine;
            tracing::error!(%path, "{engine} panicked while closing the database");
        }
        shared.disk_usage.after_close();
    }
}

fn refuse(job: WriterJob, error: &StoreError) {
    match job {
        WriterJob::Write { done, .. }
        | WriterJob::Purge { done, .. }
        | WriterJob::Commit { done, .. }
        | WriterJob::HandOver { done, .. }
        | WriterJob::Steps { done, .. }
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
            Self::Queue { .. } | Self::Steps { .. } | Self::HandOver { .. } | Self::Close { .. } => &[],
        }
    }

    /// Returns the number of record changes and the number of bytes that this job writes.
    pub(super) fn size(&self) -> (usize, usize) {
        let writes = self.writes();
        let len = |write: &Write| {
            write.value.as_ref().map_or(0, EncodedRecord::len)
                + write.queue_write.as_ref().map_or(0, QueueWrite::bytes)
        };
        let records: usize = writes.iter().map(len).sum();
        let more = match self {
            Self::Commit { effects, .. } => effects.bytes(),
            Self::Queue { call, .. } | Self::Steps { call, .. } => call.1,
            Self::HandOver { handovers, .. } => return handovers.size(),
            Self::Write { .. } | Self::Purge { .. } | Self::Close { .. } => 0,
        };
        (writes.len(), records + more)
    }
}
