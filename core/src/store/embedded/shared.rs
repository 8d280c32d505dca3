//! The critical sections: what happens to one key, under the lock of its shard.

use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use tokio::sync::oneshot;

use super::config::Base;
use super::disk::{Disk, Log, io_cause};
use super::fences::Fences;
use super::journal::{Journal, Slot};
use super::parts::{self, Stored};
use super::queue::Beside;
use super::record;
use super::space::Space;
use super::table::{Entry, Shard, Table, Waiters};
use crate::claim::{
    Claim, ClaimAnswer, ClaimRequest, Fence, ForceAnswer, ForgetAnswer, Phase, Record, SettleAnswer, Verb,
    state,
};
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::outcome::{Outcome, StoredResult};
use crate::store::StoreTime;
use crate::store::counts::Counts;

/// When to ask again for a key whose outcome is on its way to the disk.
const SOON: Duration = Duration::from_millis(10);

/// What the handles and the writer share.
#[derive(Debug)]
pub(super) struct Shared {
    /// The database's name.
    pub(super) engine: &'static str,
    pub(super) base: Base,
    pub(super) table: Table,
    pub(super) counts: Counts,
    pub(super) space: Space,
    pub(super) journal: Journal,
    pub(super) time: StoreTime,
    pub(super) fences: Fences,
    /// Gone once the store is closed, so that its files are free.
    pub(super) disk: RwLock<Option<Arc<dyn Log>>>,
    /// Why nothing works any more: poisoned or closed.
    pub(super) ended: OnceLock<StoreError>,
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
    pub(super) next: Next,
    /// The next record as bytes.
    pub(super) value: Option<Stored>,
    /// As [`Entry::on_disk`].
    pub(super) was_on_disk: Option<u8>,
    /// The generation that an operator asked for.
    pub(super) forced: Option<Fence>,
    pub(super) beside: Option<Beside>,
}

/// How a key stands after a write.
#[derive(Debug)]
pub(super) enum Next {
    /// There is no record any more.
    Gone,
    /// Nobody holds it: its record is on the disk only, and ends then.
    Free(Timestamp),
    /// A claim holds it, and the table shows this.
    Held(Box<Record>),
}

impl Next {
    pub(super) fn expires_at(&self) -> Option<Timestamp> {
        match self {
            Self::Gone => None,
            Self::Free(at) => Some(*at),
            Self::Held(record) => Some(record.expires_at),
        }
    }
}

impl Shared {
    /// Fails once the store is poisoned or closed.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        self.ended.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    pub(super) fn poison(&self, cause: StoreError) -> StoreError {
        let why = io_cause(&cause);
        let message = format!("the disk failed{why}, so nothing here can be trusted to be durable");
        let error = StoreError::new(StoreErrorKind::Poisoned, message).with_source(cause);
        if self.ended.set(error.clone()).is_ok() {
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
    pub(super) fn on_disk<T>(
        &self,
        read: impl FnOnce(&dyn Disk) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        read(&*self.disk()?).map_err(|error| self.poison(error))
    }

    /// The record on the disk, without a long result, and how many parts that has. On a miss only: whatever is being
    /// changed is in the table.
    pub(super) fn head(&self, key: &DedupKey) -> Result<Option<(Record, u8)>, StoreError> {
        let found = self.on_disk(|disk| disk.get(&record::record_key(key)));
        let found = found.map_err(|error| error.with_key(key))?;
        let Some(bytes) = found else { return Ok(None) };
        parts::decode(&bytes).map(Some).ok_or_else(|| undecodable(key))
    }

    /// The same with all of its result.
    pub(super) fn read(&self, key: &DedupKey) -> Result<Option<(Record, u8)>, StoreError> {
        self.head(key)?.map(|(record, parts)| Ok((self.whole(key, record, parts)?, parts))).transpose()
    }

    fn whole(&self, key: &DedupKey, mut record: Record, parts: u8) -> Result<Record, StoreError> {
        if parts > 0 {
            let joined = self.on_disk(|disk| parts::join(disk, key, &mut record, parts));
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
            Some(Entry { record, write: Some(waiters), .. }) => {
                if !matches!(record.phase, Phase::InProgress { .. }) {
                    // Being forgotten, purged or forced: nobody holds it, and it can be had in a moment.
                    return Ok(Step::Wait(waiters.join()));
                }
                // Being settled: not done before that is durable, and not to be taken over meanwhile.
                let retry_after = SOON.min(request.rules.lease);
                return Ok(Step::Done(ClaimAnswer::InProgress { retry_after }));
            }
            Some(entry) => Some(&entry.record),
            None => {
                read = self.read(key)?;
                on_disk = read.as_ref().map(|(_, parts)| *parts);
                read.as_ref().map(|(record, _)| record)
            }
        };
        let fence = self.fences.next()?;
        let is_new = old.is_none();
        if is_new {
            self.space.check(|| self.counts.keys()).map_err(|error| error.with_scope(key.scope()))?;
            self.counts.add(key.scope())?;
        }
        let (change, answer) = state::claim(old, request, now, fence);
        if let state::Change::Put(record) = change
            && let Err(error) = self.hold(&mut shard, key, record, on_disk)
        {
            if is_new {
                self.counts.subtract(key.scope());
            }
            return Err(error);
        }
        Ok(Step::Done(answer))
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
        let noted = started.then(|| self.journal.note(old_slot, key, &record)).transpose();
        let noted = noted.map_err(|error| self.poison(error).with_key(key))?;
        match old {
            Some(entry) => {
                entry.record = record;
                // A slot is kept until its claim's end is durable, or its key is started anew.
                entry.slot = noted.or(entry.slot.take());
            }
            None => {
                shard.insert(key.clone(), Entry { record, on_disk, slot: noted, write: None });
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
            Some(Entry { write: Some(waiters), .. }) => return Ok(Step::Wait(waiters.join())),
            Some(entry) => (Some(&entry.record), entry.on_disk),
            None => {
                // A completion that is sent again is known by its result, all of it.
                let is_completion = matches!(verb, Verb::Complete { .. });
                read = if is_completion { self.read(&claim.key)? } else { self.head(&claim.key)? };
                (read.as_ref().map(|(record, _)| record), read.as_ref().map(|(_, parts)| *parts))
            }
        };
        let (change, answer) = state::settle(old, claim, verb, now, self.base.max_value);
        match (change, verb) {
            (state::Change::Keep, _) => Ok(Step::Done(answer)),
            (state::Change::Put(record), Verb::Started | Verb::Renew) => {
                self.hold(&mut shard, &claim.key, record, on_disk)?;
                Ok(Step::Done(answer))
            }
            (change, _) => {
                if let state::Change::Put(record) = &change
                    && let Phase::Completed(Outcome { result: StoredResult::NotKept { len }, .. }) =
                        &record.phase
                {
                    let max = self.base.max_value;
                    tracing::warn!(key = %claim.key, len, max, "the result is too long and is not kept");
                }
                Ok(Step::Write(answer, self.begin_write(&mut shard, &claim.key, change)?))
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
            Some(Entry { write: Some(waiters), .. }) => return Ok(Step::Wait(waiters.join())),
            Some(entry) => Some(&entry.record),
            None => {
                read = self.head(key)?;
                read.as_ref().map(|(record, _)| record)
            }
        };
        match decide(old) {
            (state::Change::Keep, answer) => Ok(Step::Done(answer)),
            (change, answer) => Ok(Step::Write(answer, self.begin_write(&mut shard, key, change)?)),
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
                let value = Stored::of(&record)?;
                let is_held = matches!(record.phase, Phase::InProgress { .. });
                let next = if is_held { Next::Held(Box::new(record)) } else { Next::Free(record.expires_at) };
                (next, Some(value))
            }
            state::Change::Keep | state::Change::Remove => (Next::Gone, None),
        };
        let (mut was_on_disk, waiters) = (None, Some(Waiters::default()));
        if let Some(entry) = shard.get_mut(key) {
            entry.write = waiters;
            was_on_disk = entry.on_disk;
        } else if let Some((mut record, parts)) = self.head(key)? {
            // It is seen until its write has ended. An expired one is not, and a purge takes many.
            if !record.is_expired(self.time.now()) {
                record = self.whole(key, record, parts)?;
            }
            was_on_disk = Some(parts);
            shard.insert(key.clone(), Entry { record, on_disk: was_on_disk, slot: None, write: waiters });
        }
        Ok(Write { key: key.clone(), next, value, was_on_disk, forced: None, beside: None })
    }

    /// The write is durable: only now do others see it, and only now does the entry leave the memory. What is left
    /// is to clear the note that it had.
    pub(super) fn written(&self, write: Write) -> Option<Slot> {
        let mut shard = self.table.lock(&write.key);
        let entry = shard.get_mut(&write.key)?;
        let slot = entry.slot.take();
        match write.next {
            Next::Held(record) => {
                entry.record = *record;
                // What is in progress has no result.
                entry.on_disk = Some(0);
                entry.write = None;
            }
            next => {
                shard.remove(&write.key);
                if matches!(next, Next::Gone) {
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
    pub(super) fn not_written(&self, key: &DedupKey) {
        if let Some(entry) = self.table.lock(key).get_mut(key) {
            entry.write = None;
        }
    }

    /// Nobody knows which writes were made: their keys stay as they are for ever, but nobody waits for them.
    pub(super) fn unknown(&self) {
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
