//! A snapshot of the database that can be read once, in no particular order, while flushes continue.
//!
//! sled has no snapshots, and those of fjall would keep it from freeing space. This one copies on write instead. It
//! starts at the end of a flush, when the database holds only whole batches. The reader then moves through the keys.
//! Before a later flush changes a key that is still ahead, it hands the old value to the reader, which skips that key.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use super::lock;
use crate::clock::{Clock, SystemClock, Timestamp};
use crate::error::{StoreError, StoreErrorKind};
use crate::store::embedded::disk::{Change, Database, Entry};
use crate::store::embedded::encoding::StoreMetadata;
use crate::store::embedded::open::{MetadataLookup, read_metadata};
use crate::store::embedded::periods;

const PAGE_SIZE: usize = 256;
/// The approximate memory that a key or a value takes in addition to its bytes.
const OVERHEAD_BYTES: usize = 64;
/// The total time for which one flush waits for the reader to free memory.
const MAX_WAIT: Duration = Duration::from_secs(1);

pub(crate) struct Snapshot {
    max_bytes: usize,
    /// Whether the reader is gone. A running flush can still hold a reference.
    is_released: AtomicBool,
    state: Mutex<State>,
    progressed: Condvar,
}

#[derive(Default)]
struct State {
    phase: Phase,
    /// The last physical key that the reader has passed.
    cursor: Bytes,
    /// The keys after the cursor that have changed since the start.
    changed: BTreeSet<Bytes>,
    /// Their old entries, until the reader takes them.
    old_entries: Vec<Entry>,
    bytes: usize,
}

#[derive(Default)]
enum Phase {
    #[default]
    Requested,
    /// The running flush has every batch that was confirmed before the request.
    Flushing,
    /// Holds the metadata and the horizon at the start.
    Reading(StoreMetadata, Timestamp),
    Finished,
    Failed(StoreError),
}

impl Snapshot {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            is_released: AtomicBool::new(false),
            state: Mutex::default(),
            progressed: Condvar::new(),
        }
    }

    pub(super) fn needs_rotation(&self) -> bool {
        matches!(lock(&self.state).phase, Phase::Requested)
    }

    pub(crate) fn release(&self) {
        *lock(&self.state) = State { phase: Phase::Finished, ..State::default() };
        self.is_released.store(true, Ordering::Release);
        self.progressed.notify_all();
    }

    pub(super) fn is_released(&self) -> bool {
        self.is_released.load(Ordering::Acquire)
    }

    pub(super) fn after_rotation(&self) {
        if let phase @ Phase::Requested = &mut lock(&self.state).phase {
            *phase = Phase::Flushing;
        }
    }

    pub(super) fn after_flush(&self, disk: &dyn Database) {
        let start = || match read_metadata(disk)? {
            MetadataLookup::Valid(_, metadata) => Ok(Phase::Reading(metadata, periods::read_horizon(disk)?)),
            _ => Err(StoreError::new(StoreErrorKind::Corrupt, "the store's metadata cannot be decoded")),
        };
        if let phase @ Phase::Flushing = &mut lock(&self.state).phase {
            *phase = start().unwrap_or_else(Phase::Failed);
        }
    }

    /// Saves the entries that `changes` replace. A failure ends only the snapshot, never the flush.
    pub(super) fn before_flush(&self, disk: &dyn Database, changes: &[Change<'_>]) {
        let mut wait_left = MAX_WAIT;
        if let Err(error) = changes.iter().try_for_each(|change| self.save(disk, *change, &mut wait_left)) {
            *lock(&self.state) = State { phase: Phase::Failed(error), ..State::default() };
        }
    }

    fn save(
        &self,
        disk: &dyn Database,
        (key, new): Change<'_>,
        wait_left: &mut Duration,
    ) -> Result<(), StoreError> {
        let physical = disk.physical_key(key);
        let mut state = lock(&self.state);
        if !matches!(state.phase, Phase::Reading(..))
            || *physical <= *state.cursor
            || state.changed.contains(&*physical)
        {
            return Ok(());
        }
        let old = disk.get(key)?;
        if old.as_deref() == new {
            return Ok(());
        }
        let physical = Bytes::copy_from_slice(&physical);
        state.bytes += memory(&physical) + old.as_ref().map_or(0, memory);
        // The copy keeps the value from pinning a whole block of the database.
        state.old_entries.extend(old.map(|old| (physical.clone(), Bytes::copy_from_slice(&old))));
        state.changed.insert(physical);
        while state.bytes > self.max_bytes {
            if wait_left.is_zero() {
                let message = format!(
                    "the backup was stopped because it fell {} MiB behind the store's writes; use a faster \
                     destination or a quieter time, or raise `cache_bytes`",
                    self.max_bytes >> 20
                );
                return Err(StoreError::new(StoreErrorKind::Unavailable, message).without_advice());
            }
            let deadline = SystemClock.monotonic() + *wait_left;
            state = self.progressed.wait_timeout(state, *wait_left).unwrap_or_else(PoisonError::into_inner).0;
            *wait_left = deadline.saturating_sub(SystemClock.monotonic());
        }
        Ok(())
    }

    /// Returns the metadata and the horizon of the snapshot, or `None` if it has not started yet.
    pub(crate) fn start(&self) -> Result<Option<(StoreMetadata, Timestamp)>, StoreError> {
        match &lock(&self.state).phase {
            Phase::Reading(metadata, horizon) => Ok(Some((*metadata, *horizon))),
            Phase::Failed(error) => Err(error.clone()),
            Phase::Requested | Phase::Flushing | Phase::Finished => Ok(None),
        }
    }

    /// Returns more entries of a snapshot that has started, or `None` at its end.
    pub(super) fn read(&self, disk: &dyn Database) -> Result<Option<Vec<Entry>>, StoreError> {
        let cursor = lock(&self.state).cursor.clone();
        // The scan needs no lock. A key that is not marked as changed afterwards had its old value throughout.
        let mut page = disk.scan(&[], &cursor, PAGE_SIZE)?;
        let state = &mut *lock(&self.state);
        match (&state.phase, page.last()) {
            (Phase::Failed(error), _) => return Err(error.clone()),
            (Phase::Finished, _) => return Ok(None),
            (_, Some((last, _))) => state.cursor = last.clone(),
            (_, None) => state.phase = Phase::Finished,
        }
        let is_finished = page.is_empty();
        page.retain(|(key, _)| !state.changed.contains(key));
        while state.changed.first().is_some_and(|key| is_finished || *key <= state.cursor) {
            state.bytes -= state.changed.pop_first().as_ref().map_or(0, memory);
        }
        state.bytes -= state.old_entries.iter().map(|(_, value)| memory(value)).sum::<usize>();
        page.extend(std::mem::take(&mut state.old_entries));
        self.progressed.notify_all();
        Ok(Some(page))
    }
}

const fn memory(bytes: &Bytes) -> usize {
    bytes.len() + OVERHEAD_BYTES
}
