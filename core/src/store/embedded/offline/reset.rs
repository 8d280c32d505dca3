//! Beginning anew, on purpose.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::epoch_from_wall_time;
use super::new_store::{NewStore, creation_error};
use crate::error::{StoreError, StoreErrorKind};
use crate::store::StoreTime;
use crate::store::embedded::config::EmbeddedConfig;
use crate::store::embedded::engine::Engine;
use crate::store::embedded::open::{MetadataLookup, file_names, open_database, read_metadata, sync_directory};
use crate::store::embedded::encoding::StoreMetadata;
use crate::store::embedded::{EmbeddedStore, journal, wal};

/// What the names of the directories begin with that old files are moved to.
const ARCHIVE_PREFIX: &str = "einmal.reset.";

/// What a reset did.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reset {
    /// Where the old files are now.
    pub old: PathBuf,
}

impl<E: Engine> EmbeddedStore<E> {
    /// Puts an empty store in the place of the one in `config`'s directory, whatever state that is in, and
    /// **forgets every outcome**: what is delivered again runs again, and what waits in its queues is not delivered. The old files are moved into a directory
    /// beside, and nothing is deleted.
    ///
    /// Fences go on growing: from the old store's, if its database or `einmal.started` can be read, else from the
    /// tens of minutes since 1970. Stop
    /// whoever has the store open first. Blocks.
    ///
    /// # Errors
    /// [`Locked`](StoreErrorKind::Locked) when the store is open elsewhere;
    /// [`Unavailable`](StoreErrorKind::Unavailable) when its files can't be moved or made. A reset that was cut
    /// off leaves a directory that can't be opened: send it again.
    pub fn reset(config: &EmbeddedConfig<E>) -> Result<Reset, StoreError> {
        let base = &config.base;
        let time = StoreTime::begin(base.clock.clone());
        let mut metadata = StoreMetadata { epoch: 0, batch: 0, mark: time.mark() };
        if E::exists(&base.path) {
            match open_database::<E>(base) {
                Ok(disk) => {
                    // What can't be had of the log is why it is reset.
                    let _ = wal::recover(&base.path, &*disk);
                    if let Ok(MetadataLookup::Valid(old)) = read_metadata(&*disk) {
                        metadata.epoch = old.epoch;
                        metadata.mark.store_time = metadata.mark.store_time.max(old.mark.store_time);
                        metadata.mark.highest_wall = metadata.mark.highest_wall.max(old.mark.highest_wall);
                    }
                }
                Err(error) if error.kind() == StoreErrorKind::Locked => return Err(error),
                // That is why it is reset.
                Err(_) => {}
            }
        }
        // A synced note of it; the database's own is not older.
        metadata.epoch = metadata.epoch.max(journal::read_only(&base.path).map_or(0, |journaled| journaled.epoch));
        if metadata.epoch == 0 {
            metadata.epoch = epoch_from_wall_time(base.clock.wall());
        }
        let old = archive_old_files(&base.path).map_err(|error| creation_error(config, error))?;
        NewStore::begin(config, survives_reset)?.finish(&metadata, &[])?;
        Ok(Reset { old })
    }
}

fn survives_reset(name: &str) -> bool {
    name == "lost+found" || name.starts_with(ARCHIVE_PREFIX)
}

fn archive_old_files(path: &Path) -> io::Result<PathBuf> {
    fs::create_dir_all(path)?;
    let free = |number: &u32| !path.join(format!("{ARCHIVE_PREFIX}{number}")).exists();
    let number = (1..=u32::MAX).find(free).ok_or_else(|| io::Error::other("no name is left"))?;
    let old = path.join(format!("{ARCHIVE_PREFIX}{number}"));
    fs::create_dir(&old)?;
    for name in file_names(path)? {
        if !survives_reset(&name.to_string_lossy()) {
            fs::rename(path.join(&name), old.join(&name))?;
        }
    }
    sync_directory(&old)?;
    sync_directory(path)?;
    Ok(old)
}
