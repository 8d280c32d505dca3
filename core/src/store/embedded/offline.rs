//! Care of a store that nobody has open: looking through it, taking all of it out and in again, beginning
//! anew.
//!
//! It works below the store, on the entries of its database. Nothing is claimed, taken over or expired by it.
//!
//! An export leaves out what can be made anew (lists of what ends, counts), so that an import also compacts.

mod export;
mod import;
mod new_store;
mod reset;
mod format;
mod verify;
mod scanner;

use std::sync::Arc;

use super::config::EmbeddedConfig;
use super::disk::Database;
use super::engine::Engine;
use super::open::{CREATING_MARKER, UNFINISHED_MARKER, file_names, open_database};
use super::wal;
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};

pub use export::Exported;
pub use import::{Imported, Incomplete};
pub use reset::Reset;
pub use verify::Verified;

/// Opens the database of a store that is there, and nothing of the store's above it. It is locked until that is
/// dropped. With it comes what is wrong with the log.
fn open<E: Engine>(
    config: &EmbeddedConfig<E>,
) -> Result<(Arc<dyn Database>, Option<StoreError>), StoreError> {
    let base = &config.base;
    if !file_names(&base.path).is_ok_and(|file_names| !file_names.is_empty()) {
        return Err(base.error(StoreErrorKind::Misuse, "there is none, or its directory can't be read"));
    }
    let marked = [CREATING_MARKER, UNFINISHED_MARKER].iter().any(|mark| base.path.join(mark).exists());
    if marked || !E::exists(&base.path) {
        let detail = format!("there is no whole {} database", E::NAME);
        return Err(base.error(StoreErrorKind::Corrupt, &detail));
    }
    let disk = open_database::<E>(base)?;
    let recovered = wal::recover(&base.path, &*disk);
    Ok((disk, recovered.err()))
}

/// An epoch for a store that has lost its own: the tens of minutes since 1970. A store that was opened more often
/// than that must know it itself. They fit an epoch's 24 bits until the year 2288.
fn epoch_from_wall_time(now: Timestamp) -> u64 {
    now.as_micros() / 600_000_000
}
