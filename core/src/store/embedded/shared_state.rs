//! The critical sections: what happens to one key, under the lock of its shard.

use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use tokio::sync::oneshot;

use super::config::BaseConfig;
use super::disk::{Disk, Log, io_cause};
use super::fences::FenceAllocator;
use super::journal::{Journal, Slot};
use super::chunks::{self, EncodedRecord};
use super::queue::QueueChange;
use super::encoding;
use super::disk_usage::DiskUsage;
use super::key_table::{TableEntry, Shard, KeyTable, Waiters};
use crate::claim::{
    Claim, ClaimAnswer, ClaimRequest, Fence, ForceAnswer, ForgetAnswer, Phase, Record, SettleAnswer, Verb,
    state,
};
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::outcome::{Outcome, StoredResult};
use crate::store::StoreTime;
use crate::store::key_counts::KeyCounts;

/// When to ask again for a key whose outcome is on its way to the disk.
const RETRY_DURING_WRITE: Duration = Duration::from_millis(10);

/// What the handles and the writer share.
#[derive(Debug)]
pub(super) struct SharedState {
    /// The database's name.
    pub(super) engine: &'static str,
    pub(super) base: BaseConfig,
    pub(super) table: KeyTable,
    pub(super) counts: KeyCounts,
    pub(super) disk_usage: DiskUsage,
    pub(super) journal: Journal,
    pub(super) time: StoreTime,
    pub(super) fences: FenceAllocator,
    /// Gone once the store is closed, so that its files are free.
    pub(super) disk: RwLock<Option<Arc<dyn Log>>>,
    /// Why nothing works any more: poisoned or closed.
    pub(super) fatal_error: OnceLock<StoreError>,
}

/// What a call for one key came to.
#[derive(Debug)]
pub(super) enum Step<A> {
    /// Decided, and nothing to write.
    Done(A),
    /// A write of this key is on its way: look again when it has ended.
    Wait(oneshot::Receiver<()>),
    /// Decided, and true once this is durable. The key is kept from others until the writer has dealt with
    /// the write, so it must be sent.
    Write(A, Write),
}

/// A key's next record on its way to the disk.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) key: DedupKey,
    pub(super) next: NextState,
    /// The next record as bytes.
    pub(super) value: Option<EncodedRecord>,
    /// As [`TableEntry::on_disk`].
    pub(super) was_on_disk: Option<u8>,
    /// The generation that an operator asked for.
    pub(super) forced: Option<Fence>,
    pub(super) queue_change: Option<QueueChange>,
}

/// How a key stands after a write.
#[derive(Debug)]
pub(super) enum NextState {
    /// There is no record any more.
    Removed,
    /// Nobody holds it: its record is on the disk only, and ends then.
    Unclaimed(Timestamp),
    /// A claim holds it, and the table shows this.
    Claimed(Box<Record>),
}

impl NextState {
    pub(super) fn expires_at(&self) -> Option<Timestamp> {
        match self {
            Self::Removed => None,
            Self::Unclaimed(at) => Some(*at),
            Self::Claimed(record) => Some(record.expires_at),
        }
    }
}

impl SharedState {
    /// Fails once the store is poisoned or closed.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        self.fatal_error.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    pub(super) fn poison(&self, cause: StoreError) -> StoreError {
        let os_error = io_cause(&cause);
        let message = format!("the disk failed{os_error}, so nothing here can be trusted to be durable");
        let error = StoreError::new(StoreErrorKind::Poisoned, message).with_source(cause);
        if self.fatal_error.set(error.clone()).is_ok() {
            tracing::error!(path = %self.base.path.display(), ?error, "the store is poisoned");
        }
        error
    }

    pub(super) fn disk(&self) -> Result<Arc<dyn Log>, StoreError> {
        let disk = self.disk.read().unwrap_or_else(PoisonError::into_inner).clone();
        disk.ok_or_else(|| self.check().err().unwrap_or_else(closed))
    }

    /// Reads the disk. A read that fails poisons the store, as a write does: a database keeps an error of its
    /// own threads for good, and every later call would be told to try again, for ever.
    pub(super) fn read_disk<T>(
        &self,
        read: impl FnOnce(&dyn Disk) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        read(&*self.disk()?).map_err(|error| self.poison(error))
    }

    /// The record on the disk, without a long result, and how many parts that has. On a miss only: whatever is being
    /// changed is in the table.
    pub(super) fn read_without_chunks(&self, key: &DedupKey) -> Result<Option<(Record, u8)>, StoreError> {
        let found = self.read_disk(|disk| disk.get(&encoding::record_key(key)));
        let found = found.map_err(|error| error.with_key(key))?;
        let Some(bytes) = found else { return Ok(None) };
        chunks::decode(&bytes).map(Some).ok_or_else(|| undecodable(key))
    }

    /// The same with all of its result.
    pub(super) fn read(&self, key: &DedupKey) -> Result<Option<(Record, u8)>, StoreError> {
        self.read_without_chunks(key)?.map(|(record, chunks)| Ok((self.load_chunks(key, record, chunks)?, chunks))).transpose()
    }

    fn load_chunks(&self, key: &DedupKey, mut record: Record, chunks: u8) -> Result<Record, StoreError> {
        if chunks > 0 {
            let joined = self.read_disk(|disk| chunks::join(disk, key, &mut record, chunks));
            if !joined.map_err(|error| error.with_key(key))? {
                return Err(undecodable(key));
            }
        }
        Ok(record)
    }

    pub(super) fn claim(
        &self,
        request: &ClaimRequest,
        now: Timestamp,
    ) -> Result<Step<ClaimAnswer>, StoreError> {
        self.check()?;
        let key = &request.key;
        let mut shard = self.table.lock(key);
        let mut on_disk = None;
        let read;
        let old = match shard.get_mut(key) {
            Some(TableEntry { record, write: Some(waiters), .. }) => {
                if !matches!(record.phase, Phase::InProgress { .. }) {
                    // Being forgotten, purged or forced: nobody holds it, and it can be had in a moment.
                    return Ok(Step::Wait(waiters.join()));
                }
                // Being settled: not done before that is durable, and not to be taken over meanwhile.
                let retry_after = RETRY_DURING_WRITE.min(request.rules.lease);
                return Ok(Step::Done(ClaimAnswer::InProgress { retry_after }));
            }
            Some(entry) => Some(&entry.record),
            None => {
                read = self.read(key)?;
                on_disk = read.as_ref().map(|(_, chunks)| *chunks);
                read.as_ref().map(|(record, _)| record)
            }
        };
        let fence = self.fences.next()?;
        let is_new = old.is_none();
        if is_new {
            self.disk_usage.check(|| self.counts.keys()).map_err(|error| error.with_scope(key.scope()))?;
            self.counts.add(key.scope())?;
        }
        let (change, response) = state::claim(old, request, now, fence);
        if let state::Change::Put(record) = change
            && let Err(error) = self.hold(&mut shard, key, record, on_disk)
        {
            if is_new {
                self.counts.subtract(key.scope());
            }
            return Err(error);
        }
        Ok(Step::Done(response))
    }

    /// Takes a claim's new record into the table, and notes the handler's start. A note that fails poisons the store:
    /// without handlers no other write would follow and fail, and a worker would wait for ever.
    fn hold(
        &self,
        shard: &mut Shard,
        key: &DedupKey,
        record: Record,
        on_disk: Option<u8>,
    ) -> Result<(), StoreError> {
        let old = shard.get_mut(key);
        let started = matches!(record.phase, Phase::InProgress { started: true, .. });
        let old_slot = old.as_ref().and_then(|entry| entry.slot.as_ref());
        let new_slot = started.then(|| self.journal.mark_started(old_slot, key, &record)).transpose();
        let new_slot = new_slot.map_err(|error| self.poison(error).with_key(key))?;
        match old {
            Some(entry) => {
                entry.record = record;
                // A slot is kept until its claim's end is durable, or its key is started anew.
                entry.slot = new_slot.or(entry.slot.take());
            }
            None => {
                shard.insert(key.clone(), TableEntry { record, on_disk, slot: new_slot, write: None });
            }
        }
        Ok(())
    }

    /// Blocks. A sync that fails poisons the store: the next one can succeed without writing what this one has lost.
    pub(super) fn sync_starts(&self) -> Result<(), StoreError> {
        self.journal.sync().map_err(|error| {
            let message = "the start of a handler could not be synced";
            self.poison(StoreError::new(StoreErrorKind::Unavailable, message).with_source(error))
        })
    }

    pub(super) fn settle(
        &self,
        claim: &Claim,
        verb: &Verb,
        now: Timestamp,
    ) -> Result<Step<SettleAnswer>, StoreError> {
        self.check()?;
        let mut shard = self.table.lock(&claim.key);
        let read;
        let (old, on_disk) = match shard.get_mut(&claim.key) {
            Some(TableEntry { write: Some(waiters), .. }) => return Ok(Step::Wait(waiters.join())),
            Some(entry) => (Some(&entry.record), entry.on_disk),
            None => {
                // A completion that is sent again is known by its result, all of it.
                let is_completion = matches!(verb, Verb::Complete { .. });
                read = if is_completion { self.read(&claim.key)? } else { self.read_without_chunks(&claim.key)? };
                (read.as_ref().map(|(record, _)| record), read.as_ref().map(|(_, chunks)| *chunks))
            }
        };
        let (change, response) = state::settle(old, claim, verb, now, self.base.max_value);
        match (change, verb) {
            (state::Change::Keep, _) => Ok(Step::Done(response)),
            (state::Change::Put(record), Verb::Started | Verb::Renew) => {
                self.hold(&mut shard, &claim.key, record, on_disk)?;
                Ok(Step::Done(response))
            }
            (change, _) => {
                if let state::Change::Put(record) = &change
                    && let Phase::Completed(Outcome { result: StoredResult::NotKept { len }, .. }) =
                        &record.phase
                {
                    let max = self.base.max_value;
                    tracing::warn!(key = %claim.key, len, max, "the result is too long and is not kept");
                }
                Ok(Step::Write(response, self.begin_write(&mut shard, &claim.key, change)?))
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

    /// Takes an expired record away. `Done(false)` when it is not expired, or not there.
    pub(super) fn expire(&self, key: &DedupKey, now: Timestamp) -> Result<Step<bool>, StoreError> {
        self.change(key, |record| match record {
            Some(record) if record.is_expired(now) => (state::Change::Remove, true),
            _ => (state::Change::Keep, false),
        })
    }

    fn change<A>(
        &self,
        key: &DedupKey,
        decide: impl FnOnce(Option<&Record>) -> (state::Change, A),
    ) -> Result<Step<A>, StoreError> {
        self.check()?;
        let mut shard = self.table.lock(key);
        let read;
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
            (change, response) => Ok(Step::Write(response, self.begin_write(&mut shard, key, change)?)),
        }
    }

    /// Keeps the key from others until its write has ended.
    pub(super) fn begin_write(
        &self,
        shard: &mut Shard,
        key: &DedupKey,
        change: state::Change,
    ) -> Result<Write, StoreError> {
        let (next, value) = match change {
            state::Change::Put(record) => {
                let value = EncodedRecord::from_record(&record)?;
                let is_held = matches!(record.phase, Phase::InProgress { .. });
                let next = if is_held { NextState::Claimed(Box::new(record)) } else { NextState::Unclaimed(record.expires_at) };
                (next, Some(value))
            }
            state::Change::Keep | state::Change::Remove => (NextState::Removed, None),
        };
        let (mut was_on_disk, waiters) = (None, Some(Waiters::default()));
        if let Some(entry) = shard.get_mut(key) {
            entry.write = waiters;
            was_on_disk = entry.on_disk;
        } else if let Some((mut record, chunks)) = self.read_without_chunks(key)? {
            // It is seen until its write has ended. An expired one is not, and a purge takes many.
            if !record.is_expired(self.time.now()) {
                record = self.load_chunks(key, record, chunks)?;
            }
            was_on_disk = Some(chunks);
            shard.insert(key.clone(), TableEntry { record, on_disk: was_on_disk, slot: None, write: waiters });
        }
        Ok(Write { key: key.clone(), next, value, was_on_disk, forced: None, queue_change: None })
    }

    /// The write is durable: only now do others see it, and only now does the entry leave the memory. What is left
    /// is to clear the note that it had.
    pub(super) fn finish_write(&self, write: Write) -> Option<Slot> {
        let mut shard = self.table.lock(&write.key);
        let entry = shard.get_mut(&write.key)?;
        let slot = entry.slot.take();
        match write.next {
            NextState::Claimed(record) => {
                entry.record = *record;
                // What is in progress has no result.
                entry.on_disk = Some(0);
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
        // Said here, so that it is said also when the caller has gone meanwhile.
        if let Some(generation) = write.forced {
            tracing::warn!(key = %write.key, %generation, "forced to run again");
        }
        slot
    }

    /// The write was not made, and nothing has changed.
    pub(super) fn abort_write(&self, key: &DedupKey) {
        if let Some(entry) = self.table.lock(key).get_mut(key) {
            entry.write = None;
        }
    }

    /// Nobody knows which writes were made: their keys stay as they are for ever, but nobody waits for them.
    pub(super) fn abandon_writes(&self) {
        for mut shard in self.table.shards() {
            for write in shard.values_mut().filter_map(|entry| entry.write.as_mut()) {
                *write = Waiters::default();
            }
        }
    }
}

fn undecodable(key: &DedupKey) -> StoreError {
    tracing::error!(%key, "a record can't be decoded; it is left as it is");
    StoreError::new(StoreErrorKind::Undecodable, "the record can't be decoded").with_key(key)
}

pub(super) fn closed() -> StoreError {
    StoreError::new(StoreErrorKind::Closed, "the store has been closed")
}
