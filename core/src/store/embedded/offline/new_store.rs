//! Creates the directory and the database of a store for an import or a reset. Marker files prevent the store from
//! being opened until it is complete.

use std::fs::{self, File};
use std::io;
use std::sync::Arc;

use crate::claim::Record;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::store::embedded::config::EmbeddedConfig;
use crate::store::embedded::disk::{Batch, Database, changes};
use crate::store::embedded::encoding::{self, StoreMetadata};
use crate::store::embedded::engine::Engine;
use crate::store::embedded::format::StoreFormat;
use crate::store::embedded::journal::Journal;
use crate::store::embedded::open::{
    CREATING_MARKER, UNFINISHED_MARKER, file_names, finish_creation, open_database, sync_directory,
};
use crate::store::embedded::permissions;

pub(super) struct NewStore<'a, E: Engine> {
    config: &'a EmbeddedConfig<E>,
    pub(super) disk: Arc<dyn Database>,
}

impl<'a, E: Engine> NewStore<'a, E> {
    /// Starts creating a store. The directory may contain only the files whose names `is_allowed` accepts, and the marker
    /// that [`discard`](Self::discard) leaves.
    pub(super) fn begin(
        config: &'a EmbeddedConfig<E>,
        is_allowed: impl Fn(&str) -> bool,
    ) -> Result<Self, StoreError> {
        let path = &config.base.path;
        let prepared = || -> io::Result<bool> {
            permissions::create_directory(path)?;
            for name in file_names(path)? {
                if name != UNFINISHED_MARKER && !is_allowed(&name.to_string_lossy()) {
                    return Ok(false);
                }
            }
            // The order matters: with only `CREATING_MARKER` present, opening the directory would create an empty
            // store.
            File::create(path.join(UNFINISHED_MARKER))?.sync_all()?;
            sync_directory(path)?;
            // This fails if another process has begun too.
            File::create_new(path.join(CREATING_MARKER))?.sync_all()?;
            sync_directory(path)?;
            Ok(true)
        };
        match prepared() {
            Ok(true) => {}
            Ok(false) => {
                let detail = match path.join(UNFINISHED_MARKER).exists() {
                    true => {
                        "its directory is not empty: an import or a reset was not finished there. Move the directory away first"
                    }
                    false => "its directory is not empty",
                };
                return Err(config.base.error(StoreErrorKind::Misuse, detail));
            }
            Err(error) => return Err(creation_error(config, error)),
        }
        Ok(Self { config, disk: open_database::<E>(&config.base)? })
    }

    /// Deletes what was written since [`begin`](Self::begin), which got the same `is_allowed`. The remaining marker keeps
    /// a service from taking the directory for a new store.
    pub(super) fn discard(self, is_allowed: impl Fn(&str) -> bool) -> io::Result<()> {
        let Self { config, disk } = self;
        let path = &config.base.path;
        drop(disk);
        for name in file_names(path)? {
            let file = path.join(&name);
            if name == UNFINISHED_MARKER || is_allowed(&name.to_string_lossy()) {
                continue;
            }
            if file.is_dir() { fs::remove_dir_all(file)? } else { fs::remove_file(file)? }
        }
        sync_directory(path)
    }

    /// Writes the metadata and the journal, syncs them, and removes the marker files.
    pub(super) fn finish(
        self,
        format: StoreFormat,
        metadata: &StoreMetadata,
        start_markers: &[(DedupKey, Record)],
    ) -> Result<(), StoreError> {
        let Self { config, disk } = self;
        let path = &config.base.path;
        let last = Batch::from([
            (encoding::FORMAT_KEY.to_vec(), Some(vec![format.version()])),
            (encoding::METADATA_KEY.to_vec(), Some(encoding::encode(metadata)?)),
        ]);
        disk.write_durably(changes(&last), encoding::METADATA_KEY)?;
        let (journal, _) = Journal::open(path, true)?;
        for (key, record) in start_markers {
            journal.mark_started(None, key, record)?;
        }
        let recorded =
            journal.record_batch(metadata.batch).and_then(|()| journal.record_epoch(metadata.epoch));
        recorded.and_then(|()| journal.sync()).map_err(|error| creation_error(config, error))?;
        // Close the database first, so that its final writes are done before the markers are removed.
        drop(disk);
        let unmark = || {
            finish_creation(path)?;
            fs::remove_file(path.join(UNFINISHED_MARKER))?;
            sync_directory(path)
        };
        unmark().map_err(|error| creation_error(config, error))
    }
}

pub(super) fn creation_error<E: Engine>(config: &EmbeddedConfig<E>, error: io::Error) -> StoreError {
    let detail = format!("its files cannot be created ({error})");
    config.base.error(StoreErrorKind::Unavailable, &detail).with_source(error)
}
