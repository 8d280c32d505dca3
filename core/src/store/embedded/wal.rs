//! The write-ahead log in front of the database. A batch is durable after one append and one sync. A background
//! thread later flushes many batches to the database together.
//!
//! The log alternates between two files. While new batches are appended to one file, the contents of the other file
//! are flushed, after which that file is overwritten from the start. Unflushed writes are also held in memtables,
//! which reads check first.
//!
//! In this module, to *flush* means to copy batches from the log into the database. This is unrelated to
//! `Durability::Flush`, which appends to the log without syncing it.
//!
//! Batches are numbered. The database stores the number of the last batch that it contains completely, and that
//! number is written last in each flush. After a crash, recovery replays all later batches. Replaying a batch twice
//! is harmless.
//!
//! Einmal has its own log because sled needs many small writes to sync a batch, and because fjall's journal and
//! memtable account for most of its cost. The files are overwritten instead of truncated, so that a sync does not
//! have to update the file's length.

mod file;
mod memtables;
mod recover;
mod salvage;
mod snapshot;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::{self, JoinHandle};
use std::{fmt, io};

use bytes::Bytes;

use self::file::LogFiles;
use self::memtables::{Memtable, Memtables};
use super::config::{BaseConfig, Durability, Probe, WritePoint};
use super::disk::{Batch, Database, Disk, Entry, Log, Space, catch_panic};
use super::encoding::{self, StoreMetadata};
use crate::error::{StoreError, StoreErrorKind};

pub(super) use self::recover::recover;
pub(super) use self::salvage::SalvagedDisk;
pub(crate) use self::snapshot::Snapshot;

/// The writer blocks on the running flush once the active file reaches this multiple of
/// [`log_bytes`](super::EmbeddedConfigBuilder::log_bytes).
const MAX_FILE_SIZE_FACTOR: u64 = 3;

/// A database together with its write-ahead log.
pub(super) struct WriteAheadLog {
    log: Mutex<LogFiles>,
    flusher: Arc<Flusher>,
    thread: Option<JoinHandle<()>>,
    /// The length of the active file at which the log switches to the other file.
    rotate_at: u64,
    /// The size of the log files.
    disk_bytes: AtomicU64,
    probe: Probe,
}

/// The state that the writer shares with the background thread that flushes the log to the database.
struct Flusher {
    disk: Arc<dyn Database>,
    memtables: Memtables,
    flush_state: Mutex<FlushState>,
    changed: Condvar,
    probe: Probe,
}

#[derive(Default)]
struct FlushState {
    /// The memtable of the full log file, while it is waiting to be flushed or being flushed.
    full: Option<Arc<Memtable>>,
    /// Whether the database should reclaim space after that flush.
    then_reclaim: bool,
    snapshot: Weak<Snapshot>,
    shutting_down: bool,
    failed: Option<StoreError>,
}

impl fmt::Debug for WriteAheadLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WriteAheadLog").field("disk", &self.flusher.disk).finish_non_exhaustive()
    }
}

impl WriteAheadLog {
    /// Creates an empty log in front of `disk`. Any previous log must have been [recovered](recover) first.
    pub(super) fn start(base: &BaseConfig, disk: Arc<dyn Database>) -> io::Result<Self> {
        let log = Mutex::new(LogFiles::create(&base.path)?);
        let probe = base.probe.clone();
        let flusher = Arc::new(Flusher {
            disk,
            memtables: Default::default(),
            flush_state: Default::default(),
            changed: Default::default(),
            probe: probe.clone(),
        });
        let run = Arc::clone(&flusher);
        let thread = thread::Builder::new().name("einmal-mover".to_owned()).spawn(move || run.run())?;
        let thread = Some(thread);
        let rotate_at = base.log_bytes;
        let disk_bytes = AtomicU64::new(0);
        Ok(Self { log, flusher, thread, rotate_at, disk_bytes, probe })
    }

    /// Switches to the other log file if that file has been flushed. Otherwise keeps the active file, or blocks if
    /// the active file has reached its maximum size.
    fn rotate(&self, log: &mut LogFiles) -> Result<(), StoreError> {
        let mut flush_state = self.flusher.flush_state();
        while flush_state.full.is_some() && flush_state.failed.is_none() {
            if log.len() < self.rotate_at.saturating_mul(MAX_FILE_SIZE_FACTOR) {
                return Ok(());
            }
            flush_state = self.flusher.wait(flush_state);
        }
        flush_state.check()?;
        // With `Durability::Flush` the file is not synced yet. Sync it now, so that a partial flush can be replayed.
        log.sync().map_err(recover::log_io_error)?;
        flush_state.full = Some(self.flusher.memtables.rotate());
        log.rotate();
        if let Some(snapshot) = flush_state.snapshot.upgrade() {
            snapshot.after_rotation();
        }
        self.flusher.changed.notify_all();
        Ok(())
    }

    fn write_and_sync(&self, log: &mut LogFiles, durability: Durability) -> io::Result<()> {
        self.probe.call_at(WritePoint::BeforeFlush);
        log.write()?;
        self.disk_bytes.store(log.size(), Ordering::Relaxed);
        self.probe.call_at(WritePoint::AfterFlush);
        if durability == Durability::Fsync {
            log.sync()?;
        }
        self.probe.call_at(WritePoint::AfterSync);
        Ok(())
    }
}

impl Disk for WriteAheadLog {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        // Check the memtables first. A write that leaves them concurrently is already in the database.
        match self.flusher.memtables.get(key) {
            Some(value) => Ok(value),
            None => self.flusher.disk.get(key),
        }
    }

    fn scan(&self, prefix: &[u8], after: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError> {
        self.flusher.memtables.scan(&*self.flusher.disk, prefix, after, limit)
    }

    fn size(&self) -> Option<u64> {
        Some(self.flusher.disk.size()? + self.disk_bytes.load(Ordering::Relaxed))
    }

    fn space(&self) -> Space {
        let mut space = self.flusher.disk.space();
        if let Space::Rewritten { current_bytes } = &mut space {
            *current_bytes += self.disk_bytes.load(Ordering::Relaxed);
        }
        space
    }

    fn shrink(&self) -> Result<(), StoreError> {
        // The lock keeps a flush from starting, because a database has only one writer.
        let mut flush_state = self.flusher.flush_state();
        while flush_state.full.is_some() && flush_state.failed.is_none() {
            flush_state = self.flusher.wait(flush_state);
        }
        flush_state.check()?;
        self.flusher.disk.shrink().inspect_err(|error| flush_state.failed = Some(error.clone()))
    }
}

impl Log for WriteAheadLog {
    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        let metadata = batch
            .get(encoding::METADATA_KEY)
            .and_then(|metadata| encoding::decode::<StoreMetadata>(metadata.as_deref()?));
        let Some(StoreMetadata { batch: number, .. }) = metadata else {
            return Err(StoreError::new(StoreErrorKind::Misuse, "a batch has no batch number"));
        };
        let mut log = lock(&self.log);
        self.flusher.flush_state().check()?;
        if log.len() >= self.rotate_at {
            self.rotate(&mut log)?;
        }
        log.add(number, &batch);
        self.flusher.memtables.put(batch);
        Ok(())
    }

    fn sync(&self, durability: Durability) -> Result<(), StoreError> {
        self.write_and_sync(&mut lock(&self.log), durability).map_err(|error| {
            let message = format!("the disk failed ({error})");
            let error = StoreError::new(StoreErrorKind::Unavailable, message).with_source(error);
            // It is unknown how much of this batch reached the file, so stop flushing. Recovery decides at the next
            // open.
            self.flusher.flush_state().failed.get_or_insert(error).clone()
        })
    }

    fn flush_early(&self, is_urgent: bool) -> Result<bool, StoreError> {
        let mut log = lock(&self.log);
        let mut flush_state = self.flusher.flush_state();
        if flush_state.full.is_some() {
            return Ok(false);
        }
        let has_writes = self.flusher.memtables.has_active_writes();
        if has_writes && self.flusher.disk.accepts_early_flush() {
            flush_state.then_reclaim = is_urgent;
            drop(flush_state);
            return self.rotate(&mut log).map(|()| true);
        }
        if is_urgent {
            self.flusher.disk.reclaim();
        }
        Ok(!has_writes)
    }

    fn scan_back(&self, start: &[u8], end: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError> {
        self.flusher.memtables.scan_back(&*self.flusher.disk, start, end, limit)
    }

    fn request_snapshot(&self, snapshot: &Arc<Snapshot>) -> bool {
        let current = &mut self.flusher.flush_state().snapshot;
        let is_free = current.upgrade().is_none_or(|current| current.is_released());
        if is_free {
            *current = Arc::downgrade(snapshot);
        }
        is_free
    }

    fn flush_for_snapshot(&self) -> Result<(), StoreError> {
        let mut log = lock(&self.log);
        let flush_state = self.flusher.flush_state();
        flush_state.check()?;
        let is_due = flush_state.full.is_none()
            && flush_state.snapshot.upgrade().is_some_and(|snapshot| snapshot.needs_rotation());
        drop(flush_state);
        if is_due { self.rotate(&mut log) } else { Ok(()) }
    }

    fn read_snapshot(&self, snapshot: &Snapshot) -> Result<Option<Vec<Entry>>, StoreError> {
        snapshot.read(&*self.flusher.disk)
    }

    fn is_deleted(&self) -> bool {
        lock(&self.log).is_deleted()
    }
}

/// Flushes the remaining writes to the database and empties the log. If that fails, the log is kept for recovery.
impl Drop for WriteAheadLog {
    fn drop(&mut self) {
        self.flusher.flush_state().shutting_down = true;
        self.flusher.changed.notify_all();
        let ended = self.thread.take().map(JoinHandle::join);
        let flush_remaining = || {
            self.flusher.flush_state().check()?;
            self.flusher.flush_memtable(&self.flusher.memtables.rotate())
        };
        let clear_log = |()| lock(&self.log).clear().map_err(recover::log_io_error);
        if let Some(Ok(())) = ended
            && let Err(error) = catch_panic("the database", flush_remaining).and_then(clear_log)
        {
            tracing::warn!(%error, "the write-ahead log could not be flushed to the database; it will be replayed when the store is next opened");
        }
    }
}

impl Flusher {
    fn run(&self) {
        let mut flush_state = self.flush_state();
        loop {
            let Some(full) = flush_state.full.clone() else {
                if flush_state.shutting_down {
                    return;
                }
                flush_state = self.wait(flush_state);
                continue;
            };
            drop(flush_state);
            let flushed = catch_panic("the database", || self.flush_memtable(&full));
            if flushed.is_ok() {
                self.memtables.discard_immutable();
            }
            flush_state = self.flush_state();
            if std::mem::take(&mut flush_state.then_reclaim) {
                self.disk.reclaim();
            }
            match flushed {
                Ok(()) => flush_state.full = None,
                Err(error) => flush_state.failed = Some(error),
            }
            self.changed.notify_all();
            if flush_state.failed.is_some() {
                return;
            }
        }
    }

    fn flush_memtable(&self, memtable: &Memtable) -> Result<(), StoreError> {
        let changes = memtable.changes();
        let snapshot = self.flush_state().snapshot.upgrade();
        if let Some(snapshot) = &snapshot {
            snapshot.before_flush(&*self.disk, &changes);
        }
        if !changes.is_empty() {
            self.probe.call_at(WritePoint::Moving);
            // The metadata is written last, because recovery skips all batches up to the number that it contains.
            self.disk.write_durably(changes, encoding::METADATA_KEY)?;
            self.probe.call_at(WritePoint::Moved);
        }
        if let Some(snapshot) = snapshot {
            snapshot.after_flush(&*self.disk);
        }
        Ok(())
    }

    fn flush_state(&self) -> MutexGuard<'_, FlushState> {
        lock(&self.flush_state)
    }

    fn wait<'a>(&self, flush_state: MutexGuard<'a, FlushState>) -> MutexGuard<'a, FlushState> {
        self.changed.wait(flush_state).unwrap_or_else(PoisonError::into_inner)
    }
}

impl FlushState {
    fn check(&self) -> Result<(), StoreError> {
        self.failed.clone().map_or(Ok(()), Err)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A poisoned lock is safe to reuse, because no code can panic in the middle of an update.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the paths of the two log files.
fn paths(directory: &Path) -> [std::path::PathBuf; 2] {
    ["einmal.log.0", "einmal.log.1"].map(|name| directory.join(name))
}
