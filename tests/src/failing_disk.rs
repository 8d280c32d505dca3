//! File systems that can be made to fail while a store writes to them.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::power::sandbox::run;
use crate::power::volume::Volume;

/// How a disk fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The disk is full.
    Full,
    /// The file system is a tmpfs, and it is full.
    FullMemory,
    /// The device returns I/O errors.
    Broken,
    /// The file system has become read-only after an internal error. (`mount -o remount,ro` would be refused while
    /// files are open for writing.)
    ReadOnly,
}

impl Fault {
    /// Returns whether `text` contains the operating system's error message for this fault.
    #[must_use]
    pub fn is_named_by(self, text: &str) -> bool {
        const READ_ONLY: &str = "Read-only file system";
        match self {
            Self::Full | Self::FullMemory => text.contains("No space left on device"),
            // If the file system hits the I/O error first, it becomes read-only.
            Self::Broken => text.contains("Input/output error") || text.contains(READ_ONLY),
            Self::ReadOnly => text.contains(READ_ONLY),
        }
    }
}

/// A disk that can be made to fail.
#[derive(Debug)]
pub struct FaultyDisk {
    fault: Fault,
    dir: PathBuf,
    /// This is `None` for a tmpfs, and during a repair.
    volume: Option<Volume>,
}

impl FaultyDisk {
    /// Creates and mounts a file system under `dir`.
    ///
    /// # Errors
    /// If it can't be created.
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

    /// Returns the mount point.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.dir.join("disk")
    }

    /// Returns the path of the file that fills the disk.
    fn ballast(&self) -> PathBuf {
        self.path().join("ballast")
    }

    /// Makes the disk fail from now on.
    ///
    /// # Errors
    /// If the fault can't be injected.
    pub fn inject_fault(&self) -> Result<()> {
        let volume = || self.volume.as_ref().context("no volume");
        match self.fault {
            Fault::Full | Fault::FullMemory => fill(&self.ballast()),
            Fault::Broken => volume()?.break_device(),
            Fault::ReadOnly => volume()?.make_read_only(),
        }
    }

    /// Repairs the disk, as an operator would. No file on it may be open.
    ///
    /// # Errors
    /// If the repair fails.
    pub fn repair(&mut self) -> Result<()> {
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

/// Writes to `ballast` until no byte is free, even if other processes write at the same time.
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
