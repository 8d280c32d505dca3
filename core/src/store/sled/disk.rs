//! Implements the embedded store's database traits for sled, and makes its writes durable.
//!
//! Tests of sled 0.34.7 showed that a completed insert is lost if the process dies, that `flush` is not an fsync on
//! Linux, and that many concurrent calls of `flush_async` deadlock.

use std::error::Error;
use std::fs::File;
use std::{fmt, io};

use bytes::Bytes;
use sled::IVec;

use super::watchdog::FlushWatchdog;
use crate::error::{StoreError, StoreErrorKind};
use crate::store::embedded::disk::{self, Change, Database, Disk, Entry, io_cause};

/// A sled database, with the file handle that is used to sync it.
pub(super) struct SledDisk {
    pub(super) db: sled::Db,
    /// A second handle to sled's file. On Linux, sled's `flush` uses `sync_file_range`, which syncs neither the
    /// file's length nor the drive's cache. In tests, a database that was flushed this way did not open after a power
    /// loss. Calling `sync_data` on any handle to the file provides the missing guarantee.
    pub(super) file: File,
    pub(super) watchdog: FlushWatchdog<sled::Db>,
}

impl fmt::Debug for SledDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SledDisk").finish_non_exhaustive()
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
}

impl Database for SledDisk {
    /// Writes the keys one by one, because a sled batch blocks all readers and is 20 to 25 % slower.
    fn write_durably(&self, mut writes: Vec<Change<'_>>, last: &[u8]) -> Result<(), StoreError> {
        // Sort, because adjacent keys share a page.
        writes.sort_unstable_by_key(|(key, _)| *key);
        // Write and sync all other keys first, and then the key `last`.
        for is_last in [false, true] {
            catch_panic(|| {
                for (key, value) in writes.iter().filter(|(key, _)| (*key == last) == is_last) {
                    match value {
                        Some(value) => self.db.insert(key, *value)?,
                        None => self.db.remove(key)?,
                    };
                }
                self.watchdog.flush(&self.db)?;
                Ok(self.file.sync_data()?)
            })?;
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
