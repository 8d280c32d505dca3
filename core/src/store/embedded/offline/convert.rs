//! Converts a store to the compact format, by importing its export into a subdirectory and then [swapping](swap) the files.

use std::io::{self, BufReader, BufWriter};
use std::path::Path;
use std::thread;

use super::import::{Imported, Incomplete};
use crate::error::{StoreError, StoreErrorKind};
use crate::store::embedded::config::EmbeddedConfig;
use crate::store::embedded::engine::Engine;
use crate::store::embedded::open::{MetadataLookup, lock_directory, read_metadata};
use crate::store::embedded::{EmbeddedStore, StoreFormat, journal, swap};

/// The size of the buffers between the export and the import.
const BUFFER_LEN: usize = 64 << 10;

impl<E: Engine> EmbeddedStore<E> {
    /// Converts the store at `config` to the compact format, with all its contents. Returns what was copied, or `None`
    /// if the store already has that format.
    ///
    /// The store's directory needs room for a second copy. If the conversion fails or is interrupted, the store opens
    /// whole, in one of the two formats. The store must not be open. This function blocks.
    ///
    /// # Errors
    /// Returns an error if the directory has no store of this engine, if the store is open elsewhere or damaged, or
    /// if the copy cannot be written.
    pub fn convert(config: &EmbeddedConfig<E>) -> Result<Option<Imported>, StoreError> {
        let base = &config.base;
        // Opening the store takes this lock too.
        let _lock = lock_directory(base)?;
        match read_metadata(&*super::open(config)?.0)? {
            MetadataLookup::Valid(StoreFormat::Compact, _) => return Ok(None),
            MetadataLookup::Valid(StoreFormat::Original, _) => {}
            MetadataLookup::Empty | MetadataLookup::UnknownFormat => {
                let detail = "its format version or metadata is missing or not recognized";
                return Err(base.error(StoreErrorKind::Corrupt, detail));
            }
        }
        let copied = Self::copy(config).map_err(|error| {
            // If this fails too, the copy is removed when the store is next opened.
            let _ = swap::clean_up(&base.path);
            let detail = format!("it was not converted, and keeps its format: {}", error.message());
            base.error(error.kind(), &detail).with_source(error)
        })?;
        swap::commit(&base.path).map_err(|error| swap::error(base, error))?;
        Ok(Some(copied))
    }

    fn copy(config: &EmbeddedConfig<E>) -> Result<Imported, StoreError> {
        let io = |error: io::Error| {
            StoreError::new(StoreErrorKind::Unavailable, format!("the copy cannot be written ({error})"))
                .with_source(error)
        };
        let path = &config.base.path;
        let mut copy = config.clone();
        copy.base.path = path.join(swap::NEW);
        swap::prepare(path).map_err(io)?;
        let epoch = journal::read_only(path)?.epoch;
        if locks_out_owner(&path.join(journal::FILE_NAME), copy.path()).map_err(io)? {
            let message = "its new files would belong to root; convert it as the user that runs the service";
            return Err(StoreError::new(StoreErrorKind::Misuse, message));
        }
        let (reader, writer) = io::pipe().map_err(io)?;
        let imported = thread::scope(|scope| {
            let mut reader = BufReader::with_capacity(BUFFER_LEN, reader);
            let export = move || Self::export(config, BufWriter::with_capacity(BUFFER_LEN, writer));
            let export = thread::Builder::new()
                .name("einmal-export".into())
                .spawn_scoped(scope, export)
                .map_err(io)?;
            let imported = Self::import(&copy, &mut reader, Incomplete::Refuse);
            // Let the export finish even if the import has failed, so that an error of the export is always the cause.
            io::copy(&mut reader, &mut io::sink()).map_err(io)?;
            export.join().map_err(|_| StoreError::new(StoreErrorKind::Corrupt, "its export panicked"))??;
            imported
        })?;
        // Some file systems cannot lock a directory.
        if journal::read_only(path)?.epoch != epoch {
            return Err(StoreError::new(StoreErrorKind::Locked, "it was opened elsewhere in the meantime"));
        }
        Ok(imported)
    }
}

/// Returns whether root owns `new` but not `old`, as happens under `sudo`.
#[cfg(unix)]
fn locks_out_owner(old: &Path, new: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt;
    Ok(new.metadata()?.uid() == 0 && old.metadata()?.uid() != 0)
}

#[cfg(not(unix))]
fn locks_out_owner(_: &Path, _: &Path) -> io::Result<bool> {
    Ok(false)
}
