//! Converts or rewrites a store, by importing its export into a subdirectory and then [swapping](swap) the files.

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
        // Opening the store takes this lock too.
        let _lock = lock_directory(&config.base)?;
        if stored_format(config)? == StoreFormat::Compact {
            return Ok(None);
        }
        let failure = "it was not converted, and keeps its format";
        Self::replace_with_copy(config, StoreFormat::Compact, failure).map(Some)
    }

    /// The caller holds the directory's lock. `failure` begins the error if the copy cannot be made.
    fn replace_with_copy(
        config: &EmbeddedConfig<E>,
        format: StoreFormat,
        failure: &str,
    ) -> Result<Imported, StoreError> {
        let base = &config.base;
        let copied = Self::copy(config, format).map_err(|error| {
            // If this fails too, the copy is removed when the store is next opened.
            let _ = swap::clean_up(&base.path);
            base.error(error.kind(), &format!("{failure}: {}", error.message())).with_source(error)
        })?;
        swap::commit(&base.path).map_err(|error| swap::error(base, error))?;
        Ok(copied)
    }

    fn copy(config: &EmbeddedConfig<E>, format: StoreFormat) -> Result<Imported, StoreError> {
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
            let message =
                "its new files would belong to another user; do this as the user that runs the service";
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
            let imported = Self::import_as(&copy, &mut reader, Incomplete::Refuse, format);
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

/// Replaces the files of a closed store with a copy, which has none of its deleted data. The format stays, because
/// `max_bytes` means less room in the compact one. This function blocks.
///
/// # Errors
/// Fails like [`EmbeddedStore::convert`], and then loses nothing either.
pub fn rewrite_store<E: Engine>(config: &EmbeddedConfig<E>) -> Result<(), StoreError> {
    let _lock = lock_directory(&config.base)?;
    let format = stored_format(config)?;
    EmbeddedStore::replace_with_copy(config, format, "it was not rewritten").map(drop)
}

fn stored_format<E: Engine>(config: &EmbeddedConfig<E>) -> Result<StoreFormat, StoreError> {
    let (disk, _) = super::open(config)?;
    let MetadataLookup::Valid(format, _) = read_metadata(&*disk)? else {
        let detail = "its format version or metadata is missing or not recognized";
        return Err(config.base.error(StoreErrorKind::Corrupt, detail));
    };
    Ok(format)
}

/// Returns whether the owner of `old` is neither root nor the owner of `new`, as happens under `sudo`.
#[cfg(unix)]
fn locks_out_owner(old: &Path, new: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt;
    Ok(![0, new.metadata()?.uid()].contains(&old.metadata()?.uid()))
}

#[cfg(not(unix))]
fn locks_out_owner(_: &Path, _: &Path) -> io::Result<bool> {
    Ok(false)
}
