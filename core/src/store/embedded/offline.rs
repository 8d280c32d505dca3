//! Care of a store that nobody has open: looking through it, taking all of it out and in again, beginning
//! anew.
//!
//! It works below the store, on the entries of its database. Nothing is claimed, taken over or expired by it.
//!
//! An export leaves out what can be made anew (lists of what ends, counts), so that an import also compacts.

mod export;
mod import;
mod making;
mod reset;
mod stream;
mod verify;
mod walk;

use std::sync::Arc;

use super::config::EmbeddedConfig;
use super::disk::Database;
use super::engine::Engine;
use super::open::{BEING_MADE, UNFINISHED, names, open_database};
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
    if !names(&base.path).is_ok_and(|names| !names.is_empty()) {
        return Err(base.error(StoreErrorKind::Misuse, "there is none, or its directory can't be read"));
    }
    let marked = [BEING_MADE, UNFINISHED].iter().any(|mark| base.path.join(mark).exists());
    if marked || !E::is_there(&base.path) {
        let what = format!("there is no whole {} database", E::NAME);
        return Err(base.error(StoreErrorKind::Corrupt, &what));
    }
    let disk = open_database::<E>(base)?;
    let recovered = wal::recover(&base.path, &*disk);
    Ok((disk, recovered.err()))
}

/// An epoch for a store that has lost its own: the tens of minutes since 1970. A store that was opened more often
/// than that must know it itself. They fit an epoch's 24 bits until the year 2288.
fn epoch_of_now(now: Timestamp) -> u64 {
    now.as_micros() / 600_000_000
}
