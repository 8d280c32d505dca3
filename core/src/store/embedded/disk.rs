//! The disk below the writer: few verbs, so that any ordered key-value database will do, and so that a test
//! can stand in and fail, wait or count.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::{fmt, io};

use bytes::Bytes;

use super::config::Durability;
use crate::error::{StoreError, StoreErrorKind};

/// Writes that become durable together or not at all; `None` removes.
pub(crate) type Batch = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// A key, and its new value; `None` removes.
pub(crate) type Change<'a> = (&'a [u8], Option<&'a [u8]>);

/// A key and its value.
pub(crate) type Entry = (Bytes, Bytes);

/// What can be read.
pub trait Disk: fmt::Debug + Send + Sync + 'static {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// At most `limit` entries whose keys begin with `prefix` and come after `after`.
    fn scan(&self, prefix: &[u8], after: &[u8], limit: usize) -> Result<Vec<Entry>, StoreError>;

    fn size(&self) -> Option<u64>;
}

/// A database of one process. What it fails at once it may fail at for ever, and the store is poisoned then.
pub trait Database: Disk {
    /// Makes many writes durable, in any order, but that of the key `last` not before the others. After a crash or an
    /// error any of them can be there.
    fn write_durably(&self, writes: Vec<Change<'_>>, last: &[u8]) -> Result<(), StoreError>;

    /// The key as [`Disk::scan`] shows it.
    fn physical_key<'a>(&self, key: &'a [u8]) -> Cow<'a, [u8]> {
        Cow::Borrowed(key)
    }
}

/// A database behind its log: what the writer writes to.
pub(crate) trait Log: Disk {
    /// Makes the writes visible. They are durable after the next [`Log::sync`], all of them or none.
    fn apply(&self, batch: Batch) -> Result<(), StoreError>;

    /// Makes everything applied as durable as that.
    fn sync(&self, durability: Durability) -> Result<(), StoreError>;

    /// Whether the log was deleted while it is open.
    fn is_deleted(&self) -> bool;
}

/// The writes of a batch.
pub(crate) fn changes(batch: &Batch) -> Vec<Change<'_>> {
    batch.iter().map(|(key, value)| (key.as_slice(), value.as_deref())).collect()
}

/// Databases panic on some damaged files; their panics end here.
pub(crate) fn catch_panic<T>(
    engine: &str,
    call: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|_| {
        let message = format!("{engine} panicked on the store's files");
        Err(StoreError::new(StoreErrorKind::Corrupt, message))
    })
}

/// What the operating system said, if it was that: " (No space left on device)". A [`StoreError`] shows its
/// own message only, and a service's log has seldom more.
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
