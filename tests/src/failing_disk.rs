//! Disks that fail while they are written to.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::power::cell::run;
use crate::power::volume::Volume;

/// How a disk fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// It is full.
    Full,
    /// It is in the machine's memory, and full.
    FullMemory,
    /// Its device answers with I/O errors.
    Broken,
    /// Its file system has become read-only, as it does when it meets an error. (`mount -o remount,ro` is refused
    /// while files are open for writing.)
    ReadOnly,
}

impl Fault {
    /// Whether what is said names what the operating system says then.
    #[must_use]
    pub fn is_named_by(self, text: &str) -> bool {
        const READ_ONLY: &str = "Read-only file system";
        match self {
            Self::Full | Self::FullMemory => text.contains("No space left on device"),
            // The file system itself can meet the first error, and has then become read-only.
            Self::Broken => text.contains("Input/output error") || text.contains(READ_ONLY),
            Self::ReadOnly => text.contains(READ_ONLY),
        }
    }
}

/// A disk that can be made to fail.
#[derive(Debug)]
pub struct Patient {
    fault: Fault,
    dir: PathBuf,
    /// `None` for the one that is in memory, and while it is mended.
    volume: Option<Volume>,
}

impl Patient {
    /// A new one, below the directory `dir`.
    ///
    /// # Errors
    /// When it can't be made.
    pub fn make(fault: Fault, dir: &Path) -> Result<Self> {
        const MEBIBYTES: u64 = 64;
        let disk = dir.join("disk");
        fs::create_dir_all(&disk)?;
        let volume = if fault == Fault::FullMemory {
            let mut mount = Command::new("mount");
            run(mount.args(["-t", "tmpfs", "-o", "size=16m", "einmal-disk"]).arg(&disk))?;
            None
        } else {
            Some(Volume::make(&dir.join("image"), MEBIBYTES, &disk)?)
        };
        Ok(Self { fault, dir: dir.to_owned(), volume })
    }

    /// Where it is mounted.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.dir.join("disk")
    }

    fn ballast(&self) -> PathBuf {
        self.path().join("ballast")
    }

    /// It fails from now on.
    ///
    /// # Errors
    /// When it does not.
    pub fn strike(&self) -> Result<()> {
        let volume = || self.volume.as_ref().context("no volume");
        match self.fault {
            Fault::Full | Fault::FullMemory => fill(&self.ballast()),
            Fault::Broken => volume()?.break_device(),
            Fault::ReadOnly => volume()?.make_read_only(),
        }
    }

    /// It works again, as after the intervention of an operator. Nobody may have files of it open.
    ///
    /// # Errors
    /// When it does not.
    pub fn mend(&mut self) -> Result<()> {
        match self.fault {
            Fault::Full | Fault::FullMemory => fs::remove_file(self.ballast())?,
            Fault::Broken | Fault::ReadOnly => {
                self.volume.take().context("no volume")?.unmount()?;
                self.volume = Some(Volume::open(&self.dir.join("image"), &self.path())?);
            }
        }
        Ok(())
    }
}

/// Writes until there is not a byte left, whoever else writes meanwhile.
fn fill(ballast: &Path) -> Result<()> {
    let mut file = File::create(ballast)?;
    for size in [1 << 20, 1 << 12, 1] {
        let block = vec![0xbb; size];
        loop {
            match file.write_all(&block).and_then(|()| file.sync_data()) {
                Err(error) if error.kind() == ErrorKind::StorageFull => break,
                written => written?,
            }
        }
    }
    Ok(())
}
