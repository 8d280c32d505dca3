//! Offline maintenance of an embedded store that no process has open: verify, export, import, convert and reset.
//!
//! These operations work directly on the database's entries. They never claim, take over or expire a key.
//!
//! An export omits derived data (expiry lists and key counts), which the import rebuilds. Exporting and importing a
//! store therefore also compacts it. Its records are always encoded as in the original format.

mod convert;
mod export;
mod format;
mod import;
mod new_store;
mod reset;
mod scanner;
mod verify;

use std::sync::Arc;

use super::config::EmbeddedConfig;
use super::disk::Database;
use super::engine::Engine;
use super::open::{
    CREATING_MARKER, UNFINISHED_MARKER, file_names, lock_directory, open_database, refuse_newer_format,
};
use super::{swap, wal};
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};

pub use convert::rewrite_store;
pub use export::Exported;
pub(super) use export::Exporter;
#[cfg(unix)]
pub(super) use format::write_error;
pub(super) use format::{ExportHeader, ExportSummary};
pub use import::{Imported, Incomplete};
pub use reset::Reset;
pub use verify::Verified;

/// Opens only the database of an existing store, and replays the write-ahead log into it. The database stays locked
/// until it is dropped. Also returns the error from replaying the log, if there was one.
fn open<E: Engine>(
    config: &EmbeddedConfig<E>,
) -> Result<(Arc<dyn Database>, Option<StoreError>), StoreError> {
    let base = &config.base;
    if !file_names(&base.path).is_ok_and(|file_names| !file_names.is_empty()) {
        return Err(base.error(StoreErrorKind::Misuse, "its directory is missing, empty or unreadable"));
    }
    if swap::is_unfinished(&base.path) {
        lock_directory(base)?;
    }
    let marked = [CREATING_MARKER, UNFINISHED_MARKER].iter().any(|mark| base.path.join(mark).exists());
    if marked || !E::exists(&base.path) {
        let detail = format!("its directory does not contain a complete {} database", E::NAME);
        return Err(base.error(StoreErrorKind::Corrupt, &detail));
    }
    let disk = open_database::<E>(base)?;
    refuse_newer_format(base, &*disk)?;
    let recovered = wal::recover(&base.path, &*disk);
    Ok((disk, recovered.err()))
}

/// Returns an epoch (the upper bits of the fencing tokens) for a store that has lost its own: the number of
/// ten-minute intervals since 1970. This exceeds the lost epoch unless the store was opened more times than that
/// number. The value fits into the epoch's 24 bits until the year 2288.
fn epoch_from_wall_time(now: Timestamp) -> u64 {
    now.as_micros() / 600_000_000
}
