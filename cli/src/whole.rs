//! A file that is there when it is whole, and not before.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

/// Written under another name beside its own; dropped before its [end](Whole::end), it is gone.
pub(crate) struct Whole<'a> {
    to: &'a Path,
    part: PathBuf,
    pub(crate) file: File,
}

impl<'a> Whole<'a> {
    /// Fails where a file of that name is there.
    pub(crate) fn begin(to: &'a Path) -> Result<Self> {
        // Also a link that leads nowhere.
        if fs::symlink_metadata(to).is_ok() {
            bail!("{} can't be made: it is there already", to.display());
        }
        let name = to.file_name().with_context(|| format!("{} names no file", to.display()))?;
        let part = to.with_file_name(format!("{}.{}.part", name.to_string_lossy(), std::process::id()));
        let file = File::create_new(&part).with_context(|| format!("{} can't be made", part.display()))?;
        Ok(Self { to, part, file })
    }

    /// Gives it its name, unless somebody else has taken that meanwhile.
    pub(crate) fn end(self) -> Result<()> {
        self.file.sync_all().with_context(|| format!("{} can't be synced", self.part.display()))?;
        let named = match fs::hard_link(&self.part, self.to) {
            // Some file systems have no links. A rename would replace what is there.
            Err(error) if error.kind() != ErrorKind::AlreadyExists && !self.to.exists() => {
                fs::rename(&self.part, self.to)
            }
            linked => linked,
        };
        named.with_context(|| format!("{} can't be made", self.to.display()))
    }
}

impl Drop for Whole<'_> {
    fn drop(&mut self) {
        // Renamed, it is gone already.
        let _ = fs::remove_file(&self.part);
    }
}
