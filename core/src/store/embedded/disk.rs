//! The storage traits that the writer thread and all reads use, and helpers for database errors. The traits are
//! small, so that any ordered key-value database can implement them, and so that tests can substitute a disk that
//! fails, blocks or counts calls.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;

use super::config::Durability;
use super::wal::Snapshot;
use crate::error::{StoreError, StoreErrorKind};

/// A set of writes that become durable atomically. A value of `None` deletes the key.
pub(crate) type Batch = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// A key and its new value. A value of `None` deletes the key.
pub(crate) type Change<'a> = (&'a [u8], Option<&'a [u8]>);

/// A key and its value.
pub(crate) type Entry = (Bytes, Bytes);

/// What becomes of the space of deleted entries.
#[derive(Clone, Copy, Debug)]
pub enum Space {
    /// The files keep it for new entries. The entries have grown by `net_bytes` since the database was opened.
    Reused { net_bytes: i64, surplus: Option<Surplus> },
    /// The files are replaced by smaller copies. `current_bytes` is their size without unfinished copies.
    Rewritten { current_bytes: u64 },
}

/// The part of a [reused](Space::Reused) file that is known to exceed what its entries need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "sled"), allow(dead_code, reason = "only sled reuses its file"))]
pub enum Surplus {
    /// A few calls of [`Disk::shrink`] will free it.
    Garbage,
    /// It is available for new entries.
    Free { needed_bytes: u64 },
}

/// Read access to an ordered key-value store.
pub trait Disk: fmt::Debug + Send + Sync + 'static {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Returns up to `limit` entries whose keys start with `prefix` and sort after `after`.
    fn scan(&self, prefix: &[u8], after: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError>;

    /// Returns the size of the files in bytes, if it is known.
    fn size(&self) -> Option<u64>;

    fn space(&self) -> Space {
        Space::Reused { net_bytes: 0, surplus: None }
    }

    /// Takes one short step towards shrinking a [reused](Space::Reused) file. No entry changes.
    fn shrink(&self) -> Result<(), StoreError> {
        Ok(())
    }
}

/// An embedded database. Its errors may be permanent, so any error poisons the store.
pub trait Database: Disk {
    /// Makes the writes durable. They can be applied in any order, except that the key `last` must not become durable
    /// before the others. After a crash or an error, any subset of the writes may be present.
    fn write_durably(&self, writes: Vec<Change<'_>>, last: &[u8]) -> Result<(), StoreError>;

    /// Returns the last `limit` entries in `start..end`, highest key first. `start` must be less than `end`.
    fn scan_back(&self, start: &[u8], end: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError>;

    /// Returns whether the database can afford a flush of a log file that is not full.
    fn accepts_early_flush(&self) -> bool {
        true
    }

    /// Starts to free the space of deleted and expired entries, even if that is costly.
    fn reclaim(&self) {}

    /// Returns the form in which the database stores `key`, and in which [`Disk::scan`] returns it.
    fn physical_key<'a>(&self, key: &'a [u8]) -> Cow<'a, [u8]> {
        Cow::Borrowed(key)
    }
}

/// A database with a write-ahead log in front of it. The writer thread sends all of its batches through this trait.
pub(crate) trait Log: Disk {
    /// Makes the writes visible to readers. They become durable atomically with the next [`Log::sync`].
    fn apply(&self, batch: Batch) -> Result<(), StoreError>;

    /// Makes all applied batches durable, to the given level.
    fn sync(&self, durability: Durability) -> Result<(), StoreError>;

    /// Starts a flush, so that the database learns what has been removed. If `is_urgent`, the database then
    /// [reclaims](Database::reclaim) the space. Returns `false` if the flush must be requested again later.
    fn flush_early(&self, is_urgent: bool) -> Result<bool, StoreError>;

    /// Like [`Database::scan_back`], but not for records. Only an empty page marks the end.
    fn scan_back(&self, start: &[u8], end: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError>;

    /// Makes `snapshot` start after the next flush. Returns `false` if another snapshot exists.
    fn request_snapshot(&self, snapshot: &Arc<Snapshot>) -> bool;

    /// Starts that flush, unless an earlier one is running. Only the writer may call this, between two batches.
    fn flush_for_snapshot(&self) -> Result<(), StoreError>;

    /// Returns more entries of a snapshot that has started, or `None` at its end.
    fn read_snapshot(&self, snapshot: &Snapshot) -> Result<Option<Vec<Entry>>, StoreError>;

    /// Returns whether a log file has been deleted since it was opened.
    fn is_deleted(&self) -> bool;
}

/// Returns the first key after all keys that start with `prefix`, if there is one.
pub(crate) fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    let (byte, before) = prefix.get(..=last)?.split_last()?;
    Some([before, &[byte + 1]].concat())
}

/// Returns the writes of a batch as borrowed slices.
pub(crate) fn changes(batch: &Batch) -> Vec<Change<'_>> {
    batch.iter().map(|(key, value)| (key.as_slice(), value.as_deref())).collect()
}

/// Runs `call` and converts a panic into a `Corrupt` error, because databases panic on some damaged files.
pub(crate) fn catch_panic<T>(
    engine: &str,
    call: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|_| {
        let message = format!("{engine} panicked while accessing the store's files");
        Err(StoreError::new(StoreErrorKind::Corrupt, message))
    })
}

/// Formats the I/O error in the source chain as a suffix, such as " (No space left on device)". Returns an empty
/// string if there is none. A [`StoreError`] displays only its own message, and services rarely log the sources.
pub(crate) fn io_cause(error: &(dyn Error + 'static)) -> String {
    let mut next = Some(error);
    while let Some(cause) = next {
        if let Some(io) = cause.downcast_ref::<io::Error>() {
            return format!(" ({io})");
        }
        next = cause.source();
    }
    String::new()
}
