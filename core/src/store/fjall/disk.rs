//! Implements the embedded store's database traits for fjall.

use std::borrow::Cow;
use std::fmt;
use std::fs::File;
use std::path::PathBuf;

use bytes::Bytes;

use super::compactor::Compactor;
use crate::error::{StoreError, StoreErrorKind};
use crate::store::embedded::disk::{self, Change, Database, Disk, Entry, Space, io_cause};
use crate::store::embedded::encoding;
use crate::store::embedded::file_system::directory_bytes;

pub(super) struct FjallDisk {
    /// Declared first, so that it stops before fjall closes.
    pub(super) compactor: Compactor,
    pub(super) _db: fjall::Database,
    pub(super) keyspace: fjall::Keyspace,
    /// Whether record keys have a [hash prefix](encoding::hash_prefixed). The oldest stores do not use one.
    pub(super) has_hash_prefixes: bool,
    pub(super) path: PathBuf,
    /// Declared last, so that the lock is released only after fjall has closed.
    pub(super) _lock: File,
}

impl fmt::Debug for FjallDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallDisk").finish_non_exhaustive()
    }
}

impl Disk for FjallDisk {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        catch_panic(|| Ok(self.keyspace.get(self.physical_key(key))?.map(Bytes::from_owner)))
    }

    fn scan(&self, prefix: &[u8], after: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let start = if after < prefix { Included(prefix) } else { Excluded(after) };
        // Give the range an upper bound. Otherwise fjall would step over all tombstones after the prefix.
        let end = disk::prefix_end(prefix);
        if end.as_deref().is_some_and(|end| end <= after) {
            return Ok(Vec::new());
        }
        let end = end.as_deref().map_or(Unbounded, Excluded);
        catch_panic(|| {
            let mut found = Vec::new();
            for entry in self.keyspace.range::<&[u8], _>((start, end)).take(limit) {
                let (key, value) = entry.into_inner()?;
                found.push((Bytes::from_owner(key), Bytes::from_owner(value)));
            }
            Ok(found)
        })
    }

    fn size(&self) -> Option<u64> {
        Some(directory_bytes(&self.path))
    }

    fn space(&self) -> Space {
        Space::Rewritten { current_bytes: self.keyspace.disk_space() }
    }
}

impl Database for FjallDisk {
    fn physical_key<'a>(&self, key: &'a [u8]) -> Cow<'a, [u8]> {
        let hash_prefixed = if self.has_hash_prefixes { encoding::hash_prefixed(key) } else { None };
        hash_prefixed.map_or(Cow::Borrowed(key), Cow::Owned)
    }

    /// Ingests the writes as one table, which fjall adds atomically and syncs.
    fn write_durably(&self, writes: Vec<Change<'_>>, _: &[u8]) -> Result<(), StoreError> {
        let mut writes: Vec<_> =
            writes.into_iter().map(|(key, value)| (self.physical_key(key), value)).collect();
        writes.sort_unstable();
        self.compactor.wait_for_capacity()?;
        catch_panic(|| {
            let mut table = self.keyspace.start_ingestion()?;
            for (key, value) in writes {
                match value {
                    Some(value) => table.write(&*key, value)?,
                    None => table.write_tombstone(&*key)?,
                }
            }
            table.finish()
        })?;
        self.compactor.notify_flushed();
        Ok(())
    }

    fn scan_back(&self, start: &[u8], end: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError> {
        catch_panic(|| {
            let found = self.keyspace.range(start..end).rev().take(limit);
            let entry = |(key, value)| (Bytes::from_owner(key), Bytes::from_owner(value));
            found.map(|found| found.into_inner().map(entry)).collect()
        })
    }

    fn accepts_early_flush(&self) -> bool {
        self.compactor.accepts_early_flush()
    }

    fn reclaim(&self) {
        self.compactor.reclaim();
    }
}

pub(super) fn catch_panic<T>(call: impl FnOnce() -> fjall::Result<T>) -> Result<T, StoreError> {
    disk::catch_panic("fjall", || call().map_err(to_store_error))
}

pub(super) fn to_store_error(error: fjall::Error) -> StoreError {
    use fjall::Error as Fjall;
    use fjall::LsmError as Tree;
    let (kind, detail) = match &error {
        Fjall::Locked => (StoreErrorKind::Locked, "fjall's files are locked"),
        Fjall::Io(_) | Fjall::Storage(Tree::Io(_)) => (StoreErrorKind::Unavailable, "the disk failed"),
        Fjall::Poisoned => (
            StoreErrorKind::Unavailable,
            "fjall stopped because a background write failed, for example on a full disk; it logged the cause through the `log` crate",
        ),
        _ => (StoreErrorKind::Corrupt, "the store's files are damaged"),
    };
    StoreError::new(kind, format!("{detail}{}", io_cause(&error))).with_source(error)
}
