//! Replaces a store's files with those of its converted copy, in steps that can be resumed after a crash. The
//! directory itself is not renamed, because it may be a mount point.
//!
//! 1. The old database moves to `OLD`. This commits the conversion.
//! 2. The other old files are deleted, and `OLD` is renamed to `REPLACED`.
//! 3. The new files move into the directory, the database last.
//!
//! In between, the directory has no database, so versions that know nothing of conversions refuse it.

use std::path::Path;
use std::{fs, io};

use super::config::BaseConfig;
use super::open::{file_names, sync_directory};
use super::permissions;
use crate::error::{StoreError, StoreErrorKind};

/// sled's file, or fjall's directory.
const DATABASE: &str = "db";

const STAGING: &str = "einmal.convert";
pub(super) const NEW: &str = "einmal.convert/new";
const OLD: &str = "einmal.convert/old";
const REPLACED: &str = "einmal.convert/replaced";

/// Creates the empty directory [`NEW`].
pub(super) fn prepare(path: &Path) -> io::Result<()> {
    clean_up(path)?;
    [STAGING, NEW].iter().try_for_each(|name| permissions::create_directory(&path.join(name)))
}

/// Makes the complete store in [`NEW`] the store of the directory.
pub(super) fn commit(path: &Path) -> io::Result<()> {
    sync_directory(path)?;
    rename_durably(&path.join(DATABASE), &path.join(OLD))?;
    resume(path)?;
    clean_up(path)
}

/// Returns whether a conversion has been committed, but its files are not in place yet.
pub(super) fn is_unfinished(path: &Path) -> bool {
    matches!(path.join(DATABASE).try_exists(), Ok(false))
        && path.join(NEW).join(DATABASE).exists()
        && [OLD, REPLACED].iter().any(|name| path.join(name).exists())
}

/// Finishes a committed conversion, if there is one.
pub(super) fn resume(path: &Path) -> io::Result<()> {
    if !is_unfinished(path) {
        return Ok(());
    }
    if path.join(OLD).try_exists()? {
        // The remaining files are either overwritten below or not the store's.
        for name in file_names(path)? {
            let text = name.to_string_lossy();
            if text == "blobs" {
                fs::remove_dir_all(path.join(&name))?;
            } else if text.starts_with("snap.") || text.starts_with("einmal.log.") {
                fs::remove_file(path.join(&name))?;
            }
        }
        sync_directory(path)?;
        rename_durably(&path.join(OLD), &path.join(REPLACED))?;
    }
    let new = path.join(NEW);
    let mut names = file_names(&new)?;
    names.sort_by_key(|name| name == DATABASE);
    names.iter().try_for_each(|name| rename_durably(&new.join(name), &path.join(name)))
}

/// Deletes the copy of an uncommitted conversion, or the old database of a finished one.
pub(super) fn clean_up(path: &Path) -> io::Result<()> {
    if path.join(STAGING).is_dir() && path.join(DATABASE).exists() {
        fs::remove_dir_all(path.join(STAGING))?;
    }
    Ok(())
}

fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    [to, from].into_iter().filter_map(Path::parent).try_for_each(sync_directory)
}

pub(super) fn error(base: &BaseConfig, error: io::Error) -> StoreError {
    let detail =
        format!("its conversion cannot be finished ({error}); remove the cause and convert it again");
    base.error(StoreErrorKind::Unavailable, &detail).with_source(error)
}
