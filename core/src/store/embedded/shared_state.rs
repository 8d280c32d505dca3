//! The state that callers share with the writer thread, and the operations on a single key. Each operation runs under
//! the lock of the key's shard.

use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use tokio::sync::oneshot;

use super::chunks::{self, EncodedRecord, Stored};
use super::config::BaseConfig;
use super::disk::{Disk, Log, io_cause};
use super::disk_usage::DiskUsage;
use super::downtime::Downtime;
use super::encoding;
use super::fences::FenceAllocator;
use super::format::StoreFormat;
use super::journal::{Journal, Slot};
use super::key_table::{KeyTable, Shard, TableEntry, Waiters};
use super::periods::{self, Periods};
use super::purge::PurgeState;
use super::queue::QueueWrite;
use super::steps::PendingSteps;
use crate::claim::{
    Claim, ClaimAnswer, ClaimRequest, Fence, ForceAnswer, ForgetAnswer, Phase, Record, SettleAnswer,
    Transition, state,
};
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::outcome::{Outcome, StoredResult};
use crate::store::StoreTime;
use crate::store::key_counts::KeyCounts;
use crate::store::queue::UNTIL_OUTCOME;

/// The retry delay for a claim on a key whose outcome is being written.
const RETRY_DURING_WRITE: Duration = Duration::from_millis(10);

/// The state that the store's handles share with the writer thread.
#[derive(Debug)]
pub(super) struct SharedState {
    /// The name of the database engine.
    pub(super) engine: &'static str,
    pub(super) base: BaseConfig,
    pub(super) format: StoreFormat,
    pub(super) table: KeyTable,
    pub(super) counts: KeyCounts,
    /// `None` if all records are in the expiry index.
    pub(super) periods: Option<Periods>,
    pub(super) purge: PurgeState,
    pub(super) steps: PendingSteps,
    pub(super) disk_usage: DiskUsage,
    pub(super) journal: Journal,
    pub(super) time: StoreTime,
    pub(super) downtime: Downtime,
    pub(super) fences: FenceAllocator,
    /// Set to `None` when the store is closed, which releases its files.
    pub(super) disk: RwLock<Option<Arc<dyn Log>>>,
    /// The error that every call returns once the store is poisoned or closed.
    pub(super) fatal_error: OnceLock<StoreError>,
}

/// The result of deciding an operation on one key.
#[derive(Debug)]
pub(super) enum Step<A> {
    /// The response is final, and nothing needs to be written.
    Done(A),
    /// The key has a write in flight. Retry when the receiver completes.
    Wait(oneshot::Receiver<()>),
    /// The response is valid once this write is durable. The key stays reserved until the writer has processed the
    /// write, so the caller must send it.
    Write(A, Write),
}

/// A pending change to the record of one key.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) key: DedupKey,
    pub(super) next: NextState,
    /// The new encoded record, or `None` to delete the record.
    pub(super) value: Option<EncodedRecord>,
    /// The value of [`TableEntry::on_disk`] before this write.
    pub(super) was_on_disk: Option<Stored>,
    /// The new generation, if this write comes from `force`.
    pub(super) forced: Option<Fence>,
    pub(super) queue_write: Option<QueueWrite>,
    /// Whether the write releases a claim, for which callers wait only briefly.
    pub(super) is_release: bool,
}

/// The state of a key once its write is durable.
#[derive(Debug)]
pub(super) enum NextState {
    /// The key has no record.
    Removed,
    /// The key is not claimed. Its record is only on disk, and expires at this time.
    Unclaimed(Timestamp),
    /// Like `Unclaimed`, but the record is counted in this period instead of being indexed.
    Counted(Timestamp),
    /// The key is still claimed, and stays in the key table with this record.
    Claimed(Box<Record>),
}

impl NextState {
    /// Returns the time under which the key belongs in the expiry index.
    pub(super) fn indexed_at(&self) -> Option<Timestamp> {
        match self {
            Self::Removed | Self::Counted(_) => None,
            Self::Unclaimed(at) => Some(*at),
            Self::Claimed(record) => Some(record.expires_at),
        }
    }
}

impl SharedState {
    /// Returns an error if the store is poisoned or closed.
    pub(super) fn check_usable(&self) -> Result<(), StoreError> {
        self.fatal_error.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Puts the store into a permanent error state after a disk failure, and returns the error for the caller.
    pub(super) fn poison(&self, cause: StoreError) -> StoreError {
        let os_error = io_cause(&cause);
        let message = format!("the disk failed{os_error}, so the store can no longer guarantee durability");
        let error = StoreError::new(StoreErrorKind::Poisoned, message).with_source(cause);
        if self.fatal_error.set(error.clone()).is_ok() {
            tracing::error!(path = %self.base.path.display(), ?error, "the store is poisoned");
        }
        error
    }

    pub(super) fn disk(&self) -> Result<Arc<dyn Log>, StoreError> {
        let disk = self.disk.read().unwrap_or_else(PoisonError::into_inner).clone();
        disk.ok_or_else(|| self.check_usable().err().unwrap_or_else(closed_error))
    }

    /// Runs a read on the disk. A failed read poisons the store, just like a failed write. A database never recovers
    /// from an error on its background threads, so callers would otherwise retry forever.
    pub(super) fn read_disk<T>(
        &self,
        read: impl FnOnce(&dyn Disk) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        read(&*self.disk()?).map_err(|error| self.poison(error))
    }

    /// Returns the period in which the record with this value is counted, unless it is in the expiry index.
    pub(super) fn period_of(&self, value: &[u8]) -> Option<Timestamp> {
        self.periods.as_ref().and_then(|_| periods::of(value))
    }

    /// Returns the format for the value of a record. After a downtime, all periods are purged late. If that would more
    /// than double the record's time on disk, it gets an original value, which is twice as large but is indexed.
    fn value_format(&self, record: &Record) -> StoreFormat {
        let timeline = &self.downtime.timeline;
        if self.periods.is_some()
            && let Phase::Completed(Outcome { at, .. }) = record.phase
            && timeline.end_of(Timestamp::MIN, record.expires_at).since(record.expires_at)
                > record.expires_at.since(at)
        {
            return StoreFormat::Original;
        }
        self.format
    }

    /// Returns whether a record has been purged with its period. The database can drop such a record at any time.
    pub(super) fn is_purged(&self, stored: Stored) -> bool {
        self.periods.as_ref().zip(stored.period).is_some_and(|(periods, period)| periods.has_passed(period))
    }

    /// Decodes a stored record and its number of chunks, with the expiry time that applies now.
    pub(super) fn decode_record(&self, value: &[u8]) -> Option<(Record, u8)> {
        let (mut record, chunks) = chunks::decode(value)?;
        self.downtime.timeline.extend(&mut record);
        Some((record, chunks))
    }

    /// Reads a record from disk without its chunked result. Call this only for keys that are not in the key table,
    /// which has the current state of any key that is being changed.
    pub(super) fn read_without_chunks(&self, key: &DedupKey) -> Result<Option<(Record, Stored)>, StoreError> {
        let found = self.read_disk(|disk| disk.get(&encoding::record_key(self.format, key)));
        let found = found.map_err(|error| error.with_key(key))?;
        let Some(bytes) = found else { return Ok(None) };
        let (record, chunks) = self.decode_record(&bytes).ok_or_else(|| undecodable_error(key))?;
        let stored = Stored { chunks, period: self.period_of(&bytes) };
        Ok((!self.is_purged(stored)).then_some((record, stored)))
    }

    /// Reads a record from disk like [`Self::read_without_chunks`], but includes its full result.
    pub(super) fn read(&self, key: &DedupKey) -> Result<Option<(Record, Stored)>, StoreError> {
        self.read_without_chunks(key)?
            .map(|(record, stored)| Ok((self.load_chunks(key, record, stored.chunks)?, stored)))
            .transpose()
    }

    fn load_chunks(&self, key: &DedupKey, mut record: Record, chunks: u8) -> Result<Record, StoreError> {
        if chunks > 0 {
            let joined = self.read_disk(|disk| chunks::join(disk, key, &mut record, chunks));
            if !joined.map_err(|error| error.with_key(key))? {
                return Err(undecodable_error(key));
            }
        }
        Ok(record)
    }

    pub(super) fn claim(
        &self,
        request: &ClaimRequest,
        now: Timestamp,
    ) -> Result<Step<ClaimAnswer>, StoreError> {
        self.check_usable()?;
        let key = &request.key;
        let mut shard = self.table.lock(key);
        let mut on_disk = None;
        let read;
        let old = match shard.get_mut(key) {
            Some(TableEntry { record, write: Some(waiters), .. }) => {
                if !matches!(record.phase, Phase::InProgress { .. }) {
                    // The key is being forgotten, purged or forced. It is not claimed, and will be available shortly.
                    return Ok(Step::Wait(waiters.join()));
                }
                // The claim's outcome or failure is being written. Until that is durable, the key is neither finished
                // nor free to take over.
                let retry_after = RETRY_DURING_WRITE.min(request.rules.lease);
                return Ok(Step::Done(ClaimAnswer::InProgress { retry_after }));
            }
            Some(entry) => Some(&entry.record),
            None => {
                read = self.read(key)?;
                on_disk = read.as_ref().map(|(_, stored)| *stored);
                read.as_ref().map(|(record, _)| record)
            }
        };
        let fence = self.fences.next()?;
        let is_new = old.is_none();
        if old.is_none_or(|old| old.is_expired(now)) {
            let usage = &self.disk_usage;
            let is_queued = request.rules.retention == UNTIL_OUTCOME;
            let capacity = if is_queued { usage.check_queued() } else { usage.check_capacity(&self.counts) };
            capacity.map_err(|error| error.with_scope(key.scope()))?;
        }
        if is_new {
            self.counts.add(key.scope())?;
        }
        let (change, response) = state::claim(old, request, now, fence);
        if let state::Change::Put(record) = change
            && let Err(error) = self.put_claim(&mut shard, key, record, on_disk)
        {
            if is_new {
                self.counts.subtract(key.scope());
            }
            return Err(error);
        }
        Ok(Step::Done(response))
    }

    /// Puts a claim's new record into the key table, and writes a start marker if its handler has started.
    ///
    /// A failure to write the marker poisons the store. Otherwise no handler could start, no later write would expose
    /// the disk failure, and the worker would wait forever.
    fn put_claim(
        &self,
        shard: &mut Shard,
        key: &DedupKey,
        record: Record,
        on_disk: Option<Stored>,
    ) -> Result<(), StoreError> {
        let old = shard.get_mut(key);
        let started = matches!(record.phase, Phase::InProgress { started: true, .. });
        let old_slot = old.as_ref().and_then(|entry| entry.slot.as_ref());
        let mark = || self.journal.mark_started(old_slot, key, &record);
        let new_slot = started.then(|| self.disk_usage.reserve.spend_on(mark)).transpose();
        let new_slot = new_slot.map_err(|error| self.poison(error).with_key(key))?;
        match old {
            Some(entry) => {
                entry.record = record;
                // The slot stays in use until the end of the claim is durable. A new start of the key reuses it.
                entry.slot = new_slot.or(entry.slot.take());
            }
            None => {
                shard.insert(key.clone(), TableEntry { record, on_disk, slot: new_slot, write: None });
            }
        }
        Ok(())
    }

    /// Syncs the journal, and blocks until that is done. A failure poisons the store, because a later sync could
    /// succeed without writing the data that this sync lost.
    pub(super) fn sync_starts(&self) -> Result<(), StoreError> {
        self.journal.sync().map_err(|error| {
            let message = "the record of a handler's start could not be synced to disk";
            self.poison(StoreError::new(StoreErrorKind::Unavailable, message).with_source(error))
        })
    }

    pub(super) fn settle(
        &self,
        claim: &Claim,
        transition: &Transition,
        now: Timestamp,
    ) -> Result<Step<SettleAnswer>, StoreError> {
        self.check_usable()?;
        let mut shard = self.table.lock(&claim.key);
        let read;
        let (old, on_disk) = match shard.get_mut(&claim.key) {
            Some(TableEntry { write: Some(waiters), .. }) => return Ok(Step::Wait(waiters.join())),
            Some(entry) => (Some(&entry.record), entry.on_disk),
            None => {
                // Recognizing a retried completion requires comparing the full result.
                let is_completion = matches!(transition, Transition::Complete { .. });
                read = if is_completion {
                    self.read(&claim.key)?
                } else {
                    self.read_without_chunks(&claim.key)?
                };
                (read.as_ref().map(|(record, _)| record), read.as_ref().map(|(_, stored)| *stored))
            }
        };
        let (change, response) = state::settle(old, claim, transition, now, self.base.max_value);
        match (change, transition) {
            (state::Change::Keep, _) => Ok(Step::Done(response)),
            (state::Change::Put(record), Transition::Started | Transition::Renew) => {
                self.put_claim(&mut shard, &claim.key, record, on_disk)?;
                Ok(Step::Done(response))
            }
            (change, _) => {
                if let state::Change::Put(record) = &change
                    && let Phase::Completed(Outcome { result: StoredResult::NotKept { len }, .. }) =
                        &record.phase
                    && usize::try_from(*len).is_ok_and(|len| len > self.base.max_value)
                {
                    let max = self.base.max_value;
                    tracing::warn!(key = %claim.key, len, max, "the result exceeds `max_value` and is not stored");
                }
                let mut write = self.begin_write(&mut shard, &claim.key, change)?;
                write.is_release = matches!(transition, Transition::Release { .. });
                Ok(Step::Write(response, write))
            }
        }
    }

    pub(super) fn forget(&self, key: &DedupKey, now: Timestamp) -> Result<Step<ForgetAnswer>, StoreError> {
        self.change(key, |record| state::forget(record, now))
    }

    pub(super) fn force(
        &self,
        key: &DedupKey,
        now: Timestamp,
        retention: Duration,
    ) -> Result<Step<ForceAnswer>, StoreError> {
        let fence = self.fences.next()?;
        let mut step = self.change(key, |record| state::force(record, now, fence, retention))?;
        if let Step::Write(ForceAnswer::Forced(generation), write) = &mut step {
            write.forced = Some(*generation);
        }
        Ok(step)
    }

    /// Removes the record if it has expired. Returns `Done(false)` if it has not expired or does not exist.
    pub(super) fn expire(&self, key: &DedupKey, now: Timestamp) -> Result<Step<bool>, StoreError> {
        self.change(key, |record| match record {
            Some(record) if record.is_expired(now) => (state::Change::Remove, true),
            _ => (state::Change::Keep, false),
        })
    }

    /// Passes the key's record to `decide`, and begins the write if `decide` returns a change.
    pub(super) fn change<A>(
        &self,
        key: &DedupKey,
        decide: impl FnOnce(Option<&Record>) -> (state::Change, A),
    ) -> Result<Step<A>, StoreError> {
        self.check_usable()?;
        let mut shard = self.table.lock(key);
        let mut read = None;
        let old = match shard.get_mut(key) {
            Some(TableEntry { write: Some(waiters), .. }) => return Ok(Step::Wait(waiters.join())),
            Some(entry) => Some(&entry.record),
            None => {
                read = self.read_without_chunks(key)?;
                read.as_ref().map(|(record, _)| record)
            }
        };
        match decide(old) {
            (state::Change::Keep, response) => Ok(Step::Done(response)),
            (change, response) => {
                Ok(Step::Write(response, self.reserve(&mut shard, key, change, || Ok(read))?))
            }
        }
    }

    /// Reserves the key until its write finishes, and returns the write to send to the writer.
    pub(super) fn begin_write(
        &self,
        shard: &mut Shard,
        key: &DedupKey,
        change: state::Change,
    ) -> Result<Write, StoreError> {
        self.reserve(shard, key, change, || self.read_without_chunks(key))
    }

    /// Implements [`Self::begin_write`]. `read` provides the record if the key is not in the table.
    fn reserve(
        &self,
        shard: &mut Shard,
        key: &DedupKey,
        change: state::Change,
        read: impl FnOnce() -> Result<Option<(Record, Stored)>, StoreError>,
    ) -> Result<Write, StoreError> {
        let (next, value) = match change {
            state::Change::Put(record) => {
                let value = EncodedRecord::from_record(self.value_format(&record), &record)?;
                let is_claimed = matches!(record.phase, Phase::InProgress { .. });
                let next = if is_claimed {
                    NextState::Claimed(Box::new(record))
                } else if let Some(period) = self.period_of(&value.record) {
                    NextState::Counted(period)
                } else {
                    NextState::Unclaimed(record.expires_at)
                };
                (next, Some(value))
            }
            state::Change::Keep | state::Change::Remove => (NextState::Removed, None),
        };
        let mut was_on_disk = None;
        let waiters = Some(Waiters::default());
        if let Some(entry) = shard.get_mut(key) {
            entry.write = waiters;
            was_on_disk = entry.on_disk;
        } else if let Some((mut record, stored)) = read()? {
            // Readers see the old record until the write finishes, so load its result. Skip that for expired records,
            // which are invisible and which a purge removes in bulk.
            if !record.is_expired(self.time.now()) {
                record = self.load_chunks(key, record, stored.chunks)?;
            }
            was_on_disk = Some(stored);
            shard
                .insert(key.clone(), TableEntry { record, on_disk: was_on_disk, slot: None, write: waiters });
        }
        Ok(Write {
            key: key.clone(),
            next,
            value,
            was_on_disk,
            forced: None,
            queue_write: None,
            is_release: false,
        })
    }

    /// Makes a durable write visible to other callers, and removes the key from the table unless it is still claimed.
    /// Returns the key's journal slot, which the caller must clear.
    pub(super) fn finish_write(&self, write: Write) -> Option<Slot> {
        let mut shard = self.table.lock(&write.key);
        let entry = shard.get_mut(&write.key)?;
        let slot = entry.slot.take();
        match write.next {
            NextState::Claimed(record) => {
                entry.record = *record;
                // A claimed record has no result, and so no chunks.
                entry.on_disk = Some(Stored::default());
                entry.write = None;
            }
            next => {
                shard.remove(&write.key);
                if matches!(next, NextState::Removed) {
                    self.counts.subtract(write.key.scope());
                }
            }
        }
        drop(shard);
        // Logged here, so that the message appears even if the caller has been cancelled.
        if let Some(generation) = write.forced {
            tracing::warn!(key = %write.key, %generation, "the key was forced to run again");
        }
        slot
    }

    /// Releases the reservation of a key whose write was not applied.
    pub(super) fn abort_write(&self, key: &DedupKey) {
        if let Some(entry) = self.table.lock(key).get_mut(key) {
            entry.write = None;
        }
    }

    /// Wakes all waiters when it is unknown which writes were applied. The affected keys stay reserved permanently.
    pub(super) fn abandon_writes(&self) {
        for mut shard in self.table.shards() {
            for write in shard.values_mut().filter_map(|entry| entry.write.as_mut()) {
                *write = Waiters::default();
            }
        }
    }
}

fn undecodable_error(key: &DedupKey) -> StoreError {
    tracing::error!(%key, "a record cannot be decoded and is left unchanged");
    StoreError::new(StoreErrorKind::Undecodable, "the record cannot be decoded").with_key(key)
}

pub(super) fn closed_error() -> StoreError {
    StoreError::new(StoreErrorKind::Closed, "the store has been closed")
}
