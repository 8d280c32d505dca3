//! Replaces a store with an empty store, and archives the old files.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::epoch_from_wall_time;
use super::new_store::{NewStore, creation_error};
use crate::error::{StoreError, StoreErrorKind};
use crate::store::StoreTime;
use crate::store::embedded::config::EmbeddedConfig;
use crate::store::embedded::encoding::StoreMetadata;
use crate::store::embedded::engine::Engine;
use crate::store::embedded::open::{
    MetadataLookup, file_names, lock_directory, open_database, read_metadata, sync_directory,
};
use crate::store::embedded::{EmbeddedStore, StoreFormat, journal, permissions, wal};

/// The name prefix of the subdirectories that the old files are moved to.
const ARCHIVE_PREFIX: &str = "einmal.reset.";

/// The result of a reset.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reset {
    /// The directory that now contains the old files.
    pub old: PathBuf,
}

impl<E: Engine> EmbeddedStore<E> {
    /// Replaces the store at `config`, even if it is damaged, with an empty store. This **forgets every outcome**:
    /// redelivered messages run again, and entries waiting in its queues are not delivered. The old files are moved
    /// to a subdirectory, and nothing is deleted.
    ///
    /// Fencing tokens continue to increase. They continue from the old store if its database or `einmal.started` is
    /// readable, and are derived from the current time otherwise. Stop the process that has the store open first.
    /// This function blocks.
    ///
    /// # Errors
    /// - [`Locked`](StoreErrorKind::Locked) if the store is open elsewhere.
    /// - [`Unavailable`](StoreErrorKind::Unavailable) if its files cannot be moved or created.
    ///
    /// An interrupted reset leaves a directory that cannot be opened. Run the reset again in that case.
    pub fn reset(config: &EmbeddedConfig<E>) -> Result<Reset, StoreError> {
        let base = &config.base;
        let time = StoreTime::begin(base.clock.clone());
        let mut metadata = StoreMetadata { epoch: 0, batch: 0, mark: time.mark() };
        let _lock = lock_directory(base)?;
        if E::exists(&base.path) {
            match open_database::<E>(base) {
                Ok(disk) => {
                    // Ignore a damaged log, which may be the reason for the reset.
                    let _ = wal::recover(&base.path, &*disk);
                    if let Ok(MetadataLookup::Valid(_, old)) = read_metadata(&*disk) {
                        metadata.epoch = old.epoch;
                        metadata.mark.store_time = metadata.mark.store_time.max(old.mark.store_time);
                        metadata.mark.highest_wall = metadata.mark.highest_wall.max(old.mark.highest_wall);
                    }
                }
                Err(error) if error.kind() == StoreErrorKind::Locked => return Err(error),
                // Ignore a damaged database, which may be the reason for the reset.
                Err(_) => {}
            }
        }
        // The journal has a synced copy of the epoch, in case the database is unreadable.
        let journaled = journal::read_only(&base.path).unwrap_or_default();
        metadata.epoch = metadata.epoch.max(journaled.epoch);
        if metadata.epoch == 0 {
            metadata.epoch = epoch_from_wall_time(base.clock.wall());
        }
        let old = archive_old_files(&base.path).map_err(|error| creation_error(config, error))?;
        NewStore::begin(config, survives_reset)?.finish(StoreFormat::Compact, &metadata, &[])?;
        Ok(Reset { old })
    }
}

fn survives_reset(name: &str) -> bool {
    name == "lost+found" || name.starts_with(ARCHIVE_PREFIX)
}

fn archive_old_files(path: &Path) -> io::Result<PathBuf> {
    permissions::create_directory(path)?;
    let is_unused = |number: &u32| !path.join(format!("{ARCHIVE_PREFIX}{number}")).exists();
    let number = (1..=u32::MAX)
        .find(is_unused)
        .ok_or_else(|| io::Error::other("no unused name is left for the directory of old files"))?;
    let old = path.join(format!("{ARCHIVE_PREFIX}{number}"));
    permissions::create_directory(&old)?;
    for name in file_names(path)? {
        if !survives_reset(&name.to_string_lossy()) {
            fs::rename(path.join(&name), old.join(&name))?;
        }
    }
    sync_directory(&old)?;
    sync_directory(path)?;
    Ok(old)
}
