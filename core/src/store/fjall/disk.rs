//! Implements the embedded store's database traits for fjall.

use std::borrow::Cow;
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, fs};

use bytes::Bytes;
use fjall::PersistMode;

use crate::error::{StoreError, StoreErrorKind};
use crate::store::embedded::disk::{self, Change, Database, Disk, Entry, io_cause};
use crate::store::embedded::encoding;

/// The limits on fjall's backlog of background work. At either limit, a flush of the write-ahead log waits. fjall
/// itself stalls writers at 4 memtables and 20 tables, but then waits forever if its background thread has died.
const MAX_SEALED_MEMTABLES: usize = 2;
const MAX_L0_TABLES: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(1);

pub(super) struct FjallDisk {
    pub(super) db: fjall::Database,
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

impl FjallDisk {
    /// Waits until fjall can take another flush. Returns an error if a background thread has failed.
    fn wait_for_capacity(&self) -> fjall::Result<()> {
        while self.keyspace.sealed_memtable_count() >= MAX_SEALED_MEMTABLES
            || self.keyspace.l0_table_count() >= MAX_L0_TABLES
        {
            // This writes nothing, but fails if one of fjall's background threads has failed.
            self.db.persist(PersistMode::Buffer)?;
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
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
        let end = prefix.iter().rposition(|byte| *byte < u8::MAX).and_then(|last| {
            let (byte, before) = prefix.get(..=last)?.split_last()?;
            Some([before, &[byte + 1]].concat())
        });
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
        let (mut size, mut directories) = (0, vec![self.path.clone()]);
        while let Some(directory) = directories.pop() {
            // Ignore errors, because files are created and deleted during the scan.
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                match entry.metadata() {
                    Ok(metadata) if metadata.is_dir() => directories.push(entry.path()),
                    Ok(metadata) => size += allocated_bytes(&metadata),
                    Err(_) => {}
                }
            }
        }
        Some(size)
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
        catch_panic(|| {
            self.wait_for_capacity()?;
            let mut table = self.keyspace.start_ingestion()?;
            for (key, value) in writes {
                match value {
                    Some(value) => table.write(&*key, value)?,
                    None => table.write_tombstone(&*key)?,
                }
            }
            table.finish()
        })
    }
}

/// Returns the space that a file really uses. A new journal of fjall is a sparse file with a length of 64 MiB.
#[cfg(unix)]
fn allocated_bytes(metadata: &fs::Metadata) -> u64 {
    std::os::unix::fs::MetadataExt::blocks(metadata) * 512
}

#[cfg(not(unix))]
fn allocated_bytes(metadata: &fs::Metadata) -> u64 {
    metadata.len()
}

fn catch_panic<T>(call: impl FnOnce() -> fjall::Result<T>) -> Result<T, StoreError> {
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
