//! Atomic file creation for `export`: write to a temporary file, then give it the target's name.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

/// A file that is written under a temporary name in the target's directory. It is removed if it is dropped before
/// [`commit`](AtomicFile::commit).
pub(super) struct AtomicFile<'a> {
    target: &'a Path,
    temporary: PathBuf,
    pub(super) file: File,
}

impl<'a> AtomicFile<'a> {
    /// Creates the temporary file, for its owner and group only. Fails if `target` already exists.
    pub(super) fn create(target: &'a Path) -> Result<Self> {
        // Unlike `exists`, this also detects a dangling symbolic link.
        if fs::symlink_metadata(target).is_ok() {
            bail!("failed to create {}: it already exists", target.display());
        }
        let name = target.file_name().with_context(|| format!("{} is not a file name", target.display()))?;
        let temporary =
            target.with_file_name(format!("{}.{}.part", name.to_string_lossy(), std::process::id()));
        let mut options = File::options();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o660);
        let file = options
            .write(true)
            .create_new(true)
            .open(&temporary)
            .with_context(|| format!("failed to create {}", temporary.display()))?;
        Ok(Self { target, temporary, file })
    }

    /// Syncs the file and gives it the target's name. Fails if that name has been taken in the meantime.
    pub(super) fn commit(self) -> Result<()> {
        self.file.sync_all().with_context(|| format!("failed to sync {}", self.temporary.display()))?;
        let result = match fs::hard_link(&self.temporary, self.target) {
            // A hard link is preferred, because a rename would replace an existing file. Some file systems have no
            // hard links.
            Err(error) if error.kind() != ErrorKind::AlreadyExists && !self.target.exists() => {
                fs::rename(&self.temporary, self.target)
            }
            linked => linked,
        };
        result.with_context(|| format!("failed to create {}", self.target.display()))
    }
}

impl Drop for AtomicFile<'_> {
    fn drop(&mut self) {
        // This fails harmlessly if the file was renamed.
        let _ = fs::remove_file(&self.temporary);
    }
}
