//! A file that is there when it is whole, and not before.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

/// Written under another name beside its own; dropped before its [end](AtomicFile::commit), it is gone.
pub(super) struct AtomicFile<'a> {
    target: &'a Path,
    temporary: PathBuf,
    pub(super) file: File,
}

impl<'a> AtomicFile<'a> {
    /// Fails where a file of that name is there.
    pub(super) fn create(target: &'a Path) -> Result<Self> {
        // Also a link that leads nowhere.
        if fs::symlink_metadata(target).is_ok() {
            bail!("{} can't be made: it is there already", target.display());
        }
        let name = target.file_name().with_context(|| format!("{} names no file", target.display()))?;
        let temporary = target.with_file_name(format!("{}.{}.part", name.to_string_lossy(), std::process::id()));
        let file = File::create_new(&temporary).with_context(|| format!("{} can't be made", temporary.display()))?;
        Ok(Self { target, temporary, file })
    }

    /// Gives it its name, unless somebody else has taken that meanwhile.
    pub(super) fn commit(self) -> Result<()> {
        self.file.sync_all().with_context(|| format!("{} can't be synced", self.temporary.display()))?;
        let result = match fs::hard_link(&self.temporary, self.target) {
            // Some file systems have no links. A rename would replace what is there.
            Err(error) if error.kind() != ErrorKind::AlreadyExists && !self.target.exists() => {
                fs::rename(&self.temporary, self.target)
            }
            linked => linked,
        };
        result.with_context(|| format!("{} can't be made", self.target.display()))
    }
}

impl Drop for AtomicFile<'_> {
    fn drop(&mut self) {
        // Renamed, it is gone already.
        let _ = fs::remove_file(&self.temporary);
    }
}
