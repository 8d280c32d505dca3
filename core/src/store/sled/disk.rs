//! Implements the embedded store's database traits for sled, and makes its writes durable.
//!
//! Tests of sled 0.34.7 showed that a completed insert is lost if the process dies, that `flush` is not an fsync on
//! Linux, and that many concurrent calls of `flush_async` deadlock.

use std::error::Error;
use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, Ordering};
use std::{fmt, io, mem};

use bytes::Bytes;
use sled::IVec;

use super::garbage::DataSize;
use super::small_store::SmallStore;
use super::watchdog::FlushWatchdog;
use crate::error::{StoreError, StoreErrorKind};
use crate::store::embedded::disk::{self, Change, Database, Disk, Entry, Space, io_cause};
use crate::store::embedded::file_system::free_bytes;

/// The sled tree that [`SledDisk::clean`] writes to.
const SCRATCH_TREE: &str = "einmal.scratch";
/// The sled tree whose only value is the [`DataSize`]. In the scratch tree, it would be copied with every tenth write.
const SIZE_TREE: &str = "einmal.size";
/// sled frees a segment only several flushes after its last page has moved. Without a flush after this many deleted
/// bytes, a mass deletion would grow the file by many segments.
const DELETED_BYTES_PER_FLUSH: i64 = 256 << 10;
/// On a small disk, each deletion of this size pays for one write of [`SledDisk::clean`]. Otherwise sled frees hardly
/// any segments while a queue drains, and its file can double.
const DELETED_BYTES_PER_CLEANING_WRITE: usize = 64;
/// This many writes move less than [`MIN_FREE_BYTES_TO_CLEAN`], even with the largest pages.
const CLEANING_WRITES_PER_CHECK: usize = 128;
const CLEANING_WRITES_PER_SYNC: usize = 1024;
/// Routine cleaning leaves the default headroom to the handlers that are running.
const MIN_FREE_BYTES_TO_COLLECT: u64 = 20 << 20;
const MIN_FREE_BYTES_TO_CLEAN: u64 = 2 * super::open::SEGMENT as u64;

/// A sled database, with the file handle that is used to sync it.
pub(super) struct SledDisk {
    db: sled::Db,
    /// A second handle to sled's file. On Linux, sled's `flush` uses `sync_file_range`, which syncs neither the
    /// file's length nor the drive's cache. In tests, a database that was flushed this way did not open after a power
    /// loss. Calling `sync_data` on any handle to the file provides the missing guarantee.
    file: File,
    directory: PathBuf,
    watchdog: FlushWatchdog<sled::Db>,
    /// See [`Space::Reused`].
    net_bytes: AtomicI64,
    small_store: SmallStore,
}

impl fmt::Debug for SledDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SledDisk").finish_non_exhaustive()
    }
}

impl SledDisk {
    pub(super) fn new(
        db: sled::Db,
        file: File,
        directory: PathBuf,
        watchdog: FlushWatchdog<sled::Db>,
    ) -> Self {
        let disk =
            Self { db, file, directory, watchdog, net_bytes: 0.into(), small_store: SmallStore::default() };
        // A damaged store must still open for an export. The first flush reports the error.
        disk.small_store
            .set_data_bytes(catch_panic(|| disk.data_size()).map_or(u64::MAX, |size| size.current));
        disk
    }

    fn file_bytes(&self) -> Result<u64, DiskError> {
        Ok(self.file.metadata()?.len())
    }

    fn data_size(&self) -> Result<DataSize, DiskError> {
        // Opening a tree would create it, even in another program's database.
        let is_saved = self.db.tree_names().iter().any(|name| name == SIZE_TREE.as_bytes());
        let saved = if is_saved { self.db.open_tree(SIZE_TREE)?.get([0])? } else { None };
        Ok(DataSize::restore(saved.as_deref(), self.file_bytes()?))
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.watchdog.flush(&self.db)?;
        Ok(self.file.sync_data()?)
    }

    /// Overwrites one value, because sled moves pages out of sparse segments, and cuts free segments off its file,
    /// only as a side effect of writes.
    ///
    /// The value must be tiny. sled moves one page per ten writes, from the first sparse segment, and the segments
    /// that this fills are sparse too. With fewer writes per segment, it keeps moving the same pages.
    fn clean(&self, writes: usize, min_free_bytes: u64) -> Result<(), DiskError> {
        let scratch = self.db.open_tree(SCRATCH_TREE)?;
        let has_free = |bytes| free_bytes(&self.directory).is_none_or(|free| free >= bytes);
        for (write, byte) in (0..writes).zip((0..=u8::MAX).cycle()) {
            // Moved pages grow the file until flushes have freed their old segments, which could fill the disk.
            if write.is_multiple_of(CLEANING_WRITES_PER_SYNC) && !has_free(4 * MIN_FREE_BYTES_TO_CLEAN)
                || write.is_multiple_of(CLEANING_WRITES_PER_CHECK) && !has_free(min_free_bytes)
            {
                self.sync()?;
                if !has_free(min_free_bytes) {
                    break;
                }
            }
            scratch.insert([0], [byte].as_slice())?;
        }
        Ok(())
    }

    /// Cleans as much as `changes` writes require, which have added `growth` bytes of data.
    fn collect_garbage(&self, changes: usize, growth: i64) -> Result<(), DiskError> {
        let mut size = self.data_size()?;
        let file_bytes = self.file_bytes()?;
        size.add(growth, file_bytes);
        self.db.open_tree(SIZE_TREE)?.insert([0], size.encode())?;
        self.small_store.set_data_bytes(size.current);
        match usize::try_from(size.cleaning_writes(changes as u64, file_bytes)) {
            Ok(0) | Err(_) => Ok(()),
            Ok(writes) => self.clean(writes, MIN_FREE_BYTES_TO_COLLECT),
        }
    }

    fn sync_after_deleting(&self, bytes: usize) -> Result<(), DiskError> {
        let writes = bytes / DELETED_BYTES_PER_CLEANING_WRITE;
        if writes > 0 && self.is_disk_small()? {
            self.clean(writes, MIN_FREE_BYTES_TO_CLEAN)?;
        }
        self.sync()
    }

    /// Returns whether the file could outgrow its disk, and there is still room to clean it.
    fn is_disk_small(&self) -> Result<bool, DiskError> {
        let small = MIN_FREE_BYTES_TO_CLEAN..4 * self.file_bytes()?;
        Ok(free_bytes(&self.directory).is_some_and(|free| small.contains(&free)))
    }
}

impl Disk for SledDisk {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        catch_panic(|| Ok(self.db.get(key)?.map(Bytes::from_owner)))
    }

    fn scan(&self, prefix: &[u8], after: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let start = if after < prefix { Included(prefix) } else { Excluded(after) };
        catch_panic(|| {
            let found = self.db.range::<&[u8], _>((start, Unbounded));
            let matching =
                found.take_while(|entry| !matches!(entry, Ok((key, _)) if !key.starts_with(prefix)));
            let entry = |(key, value)| (Bytes::from_owner::<IVec>(key), Bytes::from_owner::<IVec>(value));
            Ok(matching.take(limit).map(|found| found.map(entry)).collect::<Result<_, _>>()?)
        })
    }

    fn size(&self) -> Option<u64> {
        catch_panic(|| Ok(self.db.size_on_disk()?)).ok()
    }

    fn space(&self) -> Space {
        let surplus = self.file_bytes().ok().and_then(|bytes| self.small_store.surplus(bytes));
        Space::Reused { net_bytes: self.net_bytes.load(Ordering::Relaxed), surplus }
    }

    /// Writes about one segment.
    fn shrink(&self) -> Result<(), StoreError> {
        catch_panic(|| {
            for _ in 0..4 {
                self.clean(super::open::SEGMENT / 4 / 32, MIN_FREE_BYTES_TO_CLEAN)?;
                self.sync()?;
            }
            self.small_store.record_cleaning_step();
            Ok(())
        })
    }
}

impl Database for SledDisk {
    fn scan_back(&self, start: &[u8], end: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError> {
        catch_panic(|| {
            let found = super::reverse::scan_back(&self.db, start, end, limit)?;
            let entry = |(key, value)| (Bytes::from_owner::<IVec>(key), Bytes::from_owner::<IVec>(value));
            Ok(found.into_iter().map(entry).collect())
        })
    }

    /// Writes the keys one by one, because a sled batch blocks all readers and is 20 to 25 % slower.
    fn write_durably(&self, mut writes: Vec<Change<'_>>, last: &[u8]) -> Result<(), StoreError> {
        // Sort, because adjacent keys share a page.
        writes.sort_unstable_by_key(|(key, _)| *key);
        let mut deleted_bytes = 0;
        let mut uncleaned_bytes = 0;
        let bytes_before = self.net_bytes.load(Ordering::Relaxed);
        let file_bytes_before = self.file_bytes()?;
        // Write and sync all other keys first, and then the key `last`.
        for is_last in [false, true] {
            catch_panic(|| {
                for (key, value) in writes.iter().filter(|(key, _)| (*key == last) == is_last) {
                    let old = match value {
                        Some(value) => self.db.insert(key, *value)?,
                        None => self.db.remove(key)?,
                    };
                    let len = |value: &[u8]| i64::try_from(key.len() + value.len()).unwrap_or_default();
                    let growth = value.map_or(0, len) - old.as_deref().map_or(0, len);
                    self.net_bytes.fetch_add(growth, Ordering::Relaxed);
                    uncleaned_bytes += old.map_or(0, |old| key.len() + old.len());
                    deleted_bytes = (deleted_bytes - growth).max(0);
                    if deleted_bytes > DELETED_BYTES_PER_FLUSH {
                        deleted_bytes = 0;
                        self.sync_after_deleting(mem::take(&mut uncleaned_bytes))?;
                    }
                }
                if !is_last {
                    let growth = self.net_bytes.load(Ordering::Relaxed) - bytes_before;
                    self.collect_garbage(writes.len(), growth)?;
                }
                self.sync_after_deleting(mem::take(&mut uncleaned_bytes))
            })?;
        }
        if self.file_bytes()? > file_bytes_before.next_multiple_of(super::open::SEGMENT as u64) {
            self.small_store.record_growth();
        }
        Ok(())
    }
}

/// Runs `call` and converts a panic into an error, because sled panics on some damaged files.
pub(super) fn catch_panic<T>(call: impl FnOnce() -> Result<T, DiskError>) -> Result<T, StoreError> {
    disk::catch_panic("sled", || Ok(call()?))
}

pub(super) struct DiskError(Box<dyn Error + Send + Sync>);

impl From<sled::Error> for DiskError {
    fn from(error: sled::Error) -> Self {
        match error {
            // Unwrap the I/O error, because sled does not expose it through `source`.
            sled::Error::Io(error) => Self(error.into()),
            error => Self(error.into()),
        }
    }
}

impl From<io::Error> for DiskError {
    fn from(error: io::Error) -> Self {
        Self(error.into())
    }
}

impl From<DiskError> for StoreError {
    fn from(DiskError(error): DiskError) -> Self {
        use sled::Error as Sled;
        let (kind, detail) = match error.downcast_ref() {
            Some(Sled::Corruption { .. } | Sled::ReportableBug(_) | Sled::CollectionNotFound(_)) => {
                (StoreErrorKind::Corrupt, "the store's files are damaged")
            }
            _ => (StoreErrorKind::Unavailable, "the disk failed"),
        };
        Self::new(kind, format!("{detail}{}", io_cause(&*error))).with_source(error)
    }
}
