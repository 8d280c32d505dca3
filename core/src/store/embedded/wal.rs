//! A write-ahead log in front of the database: a batch is durable after one write to the end of a file and one sync.
//! The database gets it later, many batches at once, on a thread of its own.
//!
//! Two files take turns. While one takes what comes, what the other one holds is moved into the database; then the
//! other one is free, and is written over from its beginning. What has not been moved is in memory too, and is looked
//! for there first.
//!
//! Every batch has a number. The database keeps that of the last batch that it has whole, and gets it last, so that
//! after a crash it is plain what has to be moved again. To move a batch twice changes nothing.
//!
//! Why a log of our own: sled can't sync a batch without many small writes, and fjall's journal and memtable cost more
//! than the rest of it. The files are written over so that a sync writes no new length.

mod file;
mod layers;
mod recover;
mod salvage;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::{fmt, io};

use bytes::Bytes;

use self::file::Files;
use self::layers::{Layer, Layers};
use super::config::{Base, Durability, Probe, WritePoint};
use super::disk::{Batch, Database, Disk, Entry, Log, guarded};
use super::record::{self, State};
use crate::error::{StoreError, StoreErrorKind};

pub(super) use self::recover::recover;
pub(super) use self::salvage::Salvaged;

/// How many times [`log_bytes`](super::EmbeddedConfigBuilder::log_bytes) a file may hold before the writer waits for
/// the database.
const MOST: u64 = 3;

/// The database behind its log.
pub(super) struct WriteAhead {
    log: Mutex<Files>,
    moving: Arc<Moving>,
    thread: Option<JoinHandle<()>>,
    turn_at: u64,
    /// What the log takes on the disk.
    taken: AtomicU64,
    probe: Probe,
}

/// What the writer and the thread that moves share.
struct Moving {
    disk: Arc<dyn Database>,
    layers: Layers,
    work: Mutex<Work>,
    changed: Condvar,
    probe: Probe,
}

#[derive(Default)]
struct Work {
    /// What a file holds that takes no more.
    full: Option<Arc<Layer>>,
    ends: bool,
    failed: Option<StoreError>,
}

impl fmt::Debug for WriteAhead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WriteAhead").field("disk", &self.moving.disk).finish_non_exhaustive()
    }
}

impl WriteAhead {
    /// Puts an empty log in front of `disk`. What an older one held has been [recovered](recover).
    pub(super) fn start(base: &Base, disk: Arc<dyn Database>) -> io::Result<Self> {
        let log = Mutex::new(Files::create(&base.path)?);
        let (layers, work, changed) = Default::default();
        let probe = base.probe.clone();
        let moving = Arc::new(Moving { disk, layers, work, changed, probe: probe.clone() });
        let run = Arc::clone(&moving);
        let thread = thread::Builder::new().name("einmal-mover".to_owned()).spawn(move || run.run())?;
        let (thread, turn_at, taken) = (Some(thread), base.log_bytes, AtomicU64::new(0));
        Ok(Self { log, moving, thread, turn_at, taken, probe })
    }

    /// Has the other file go on, if it is free. When this one can't take more, it is waited for.
    fn turn(&self, log: &mut Files) -> Result<(), StoreError> {
        let mut work = self.moving.work();
        while work.full.is_some() && work.failed.is_none() {
            if log.len() < self.turn_at.saturating_mul(MOST) {
                return Ok(());
            }
            work = self.moving.wait(work);
        }
        work.check()?;
        // With `Durability::Flush` it is not yet: and what the database has half of must be whole in the log.
        log.sync().map_err(recover::unusable)?;
        work.full = Some(self.moving.layers.turn());
        log.turn();
        self.moving.changed.notify_all();
        Ok(())
    }

    fn synced(&self, log: &mut Files, durability: Durability) -> io::Result<()> {
        self.probe.pass(WritePoint::BeforeFlush);
        log.write()?;
        self.taken.store(log.size(), Ordering::Relaxed);
        self.probe.pass(WritePoint::AfterFlush);
        if durability == Durability::Fsync {
            log.sync()?;
        }
        self.probe.pass(WritePoint::AfterSync);
        Ok(())
    }
}

impl Disk for WriteAhead {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        // In this order: what leaves the memory meanwhile is in the database by then.
        match self.moving.layers.get(key) {
            Some(value) => Ok(value),
            None => self.moving.disk.get(key),
        }
    }

    fn scan(&self, prefix: &[u8], after: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError> {
        self.moving.layers.scan(&*self.moving.disk, prefix, after, limit)
    }

    fn size(&self) -> Option<u64> {
        Some(self.moving.disk.size()? + self.taken.load(Ordering::Relaxed))
    }
}

impl Log for WriteAhead {
    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        let state = batch.get(record::STATE_KEY).and_then(|state| record::decode::<State>(state.as_deref()?));
        let Some(State { batch: number, .. }) = state else {
            return Err(StoreError::new(StoreErrorKind::Misuse, "a batch has no number"));
        };
        let mut log = lock(&self.log);
        self.moving.work().check()?;
        if log.len() >= self.turn_at {
            self.turn(&mut log)?;
        }
        log.add(number, &batch);
        self.moving.layers.put(batch);
        Ok(())
    }

    fn sync(&self, durability: Durability) -> Result<(), StoreError> {
        self.synced(&mut lock(&self.log), durability).map_err(|error| {
            let message = format!("the disk failed ({error})");
            let error = StoreError::new(StoreErrorKind::Unavailable, message).with_source(error);
            // Nobody knows what of this batch is there: the database does not get it before it is read again.
            self.moving.work().failed.get_or_insert(error).clone()
        })
    }

    fn is_deleted(&self) -> bool {
        lock(&self.log).is_deleted()
    }
}

/// All goes into the database, and the log is empty. What fails stays in the log, for the next opening.
impl Drop for WriteAhead {
    fn drop(&mut self) {
        self.moving.work().ends = true;
        self.moving.changed.notify_all();
        let ended = self.thread.take().map(JoinHandle::join);
        let rest = || {
            self.moving.work().check()?;
            self.moving.fill(&self.moving.layers.turn())
        };
        let emptied = |()| lock(&self.log).clear().map_err(recover::unusable);
        if let Some(Ok(())) = ended
            && let Err(error) = guarded("the database", rest).and_then(emptied)
        {
            tracing::warn!(%error, "the log was not moved into the database; the next opening does it");
        }
    }
}

impl Moving {
    fn run(&self) {
        let mut work = self.work();
        loop {
            let Some(full) = work.full.clone() else {
                if work.ends {
                    return;
                }
                work = self.wait(work);
                continue;
            };
            drop(work);
            let moved = guarded("the database", || self.fill(&full));
            if moved.is_ok() {
                self.layers.moved();
            }
            work = self.work();
            match moved {
                Ok(()) => work.full = None,
                Err(error) => work.failed = Some(error),
            }
            self.changed.notify_all();
            if work.failed.is_some() {
                return;
            }
        }
    }

    fn fill(&self, layer: &Layer) -> Result<(), StoreError> {
        let changes = layer.changes();
        if changes.is_empty() {
            return Ok(());
        }
        self.probe.pass(WritePoint::Moving);
        // With the last one in place the rest is not read again.
        self.disk.fill(changes, record::STATE_KEY)?;
        self.probe.pass(WritePoint::Moved);
        Ok(())
    }

    fn work(&self) -> MutexGuard<'_, Work> {
        lock(&self.work)
    }

    fn wait<'a>(&self, work: MutexGuard<'a, Work>) -> MutexGuard<'a, Work> {
        self.changed.wait(work).unwrap_or_else(PoisonError::into_inner)
    }
}

impl Work {
    fn check(&self) -> Result<(), StoreError> {
        self.failed.clone().map_or(Ok(()), Err)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing panics between two changes that belong together.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The log's files.
fn paths(directory: &Path) -> [std::path::PathBuf; 2] {
    ["einmal.log.0", "einmal.log.1"].map(|name| directory.join(name))
}
