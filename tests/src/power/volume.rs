//! An ext4 file system in an image file, mounted through a loop device.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use super::sandbox::run;

/// A mounted file system. Dropping it unmounts it and frees the loop device.
#[derive(Debug)]
pub struct Volume {
    image: PathBuf,
    path: PathBuf,
    disk: PathBuf,
    device: PathBuf,
    mounted: bool,
}

/// The unit in which the kernel measures disk sizes, in bytes.
const SECTOR: u64 = 512;

fn name(device: &Path) -> Result<&str> {
    device.file_name().and_then(|name| name.to_str()).context("the device path has no name")
}

impl Volume {
    /// Creates and formats an image of `mebibytes` MiB, and mounts it at `path`, which is created if necessary.
    ///
    /// # Errors
    /// If a command fails.
    pub fn make(image: &Path, mebibytes: u64, path: &Path) -> Result<Self> {
        fs::File::create(image)?.set_len(mebibytes << 20)?;
        run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(image))?;
        Self::open(image, path)
    }

    /// Mounts an existing image, which replays its journal.
    ///
    /// # Errors
    /// If a command fails, for example because the image has no mountable file system.
    pub fn open(image: &Path, path: &Path) -> Result<Self> {
        fs::create_dir_all(path)?;
        // Without direct I/O, the page cache of the underlying file system acts as the drive's volatile cache: only
        // flushed writes are sure to reach the underlying device.
        let mut attach = Command::new("losetup");
        attach.args(["--find", "--show", "--direct-io=off", "--partscan"]).arg(image);
        let disk = PathBuf::from(run(&mut attach)?);
        let mounted = Self::mount(&disk, image, path);
        // A loop device that is detached while in use is freed as soon as it is unmounted, for whatever reason.
        run(Command::new("losetup").arg("--detach").arg(&disk))?;
        mounted
    }

    /// Creates and mounts a partition that spans the whole disk. Unlike the disk, a partition can be resized while it
    /// is in use.
    fn mount(disk: &Path, image: &Path, path: &Path) -> Result<Self> {
        let sectors = fs::metadata(image)?.len() / SECTOR;
        run(Command::new("addpart").arg(disk).args(["1", "0", &sectors.to_string()]))?;
        let device = PathBuf::from(format!("{}p1", disk.display()));
        // As on production systems, the file system becomes read-only after an error.
        let mut mount = Command::new("mount");
        run(mount.args(["-o", "noatime,errors=remount-ro"]).args([&device, path]))?;
        let disk = disk.to_owned();
        Ok(Self { image: image.to_owned(), path: path.to_owned(), disk, device, mounted: true })
    }

    /// Shrinks the partition, so that every access beyond its first sectors fails with an I/O error.
    ///
    /// # Errors
    /// If a command fails.
    pub fn break_device(&self) -> Result<()> {
        run(Command::new("resizepart").arg(&self.disk).args(["1", "8"])).map(drop)
    }

    /// Triggers an internal ext4 error, which makes the file system read-only.
    ///
    /// The file system is frozen during this, so that no sync is in flight. On Linux 6.18, ext4 can report success
    /// for a sync that is in flight when such an error aborts the journal, although the data is lost. A plain loop of
    /// writes and `fdatasync` reproduces that.
    ///
    /// # Errors
    /// If the error can't be triggered.
    pub fn make_read_only(&self) -> Result<()> {
        // The shell survives if this process is killed, so the file system is always thawed.
        const SCRIPT: &str =
            r#"fsfreeze -f "$0" && { echo "by a test" > "$1"; told=$?; fsfreeze -u "$0"; exit $told; }"#;
        let error = format!("/sys/fs/ext4/{}/trigger_fs_error", name(&self.device)?);
        run(Command::new("sh").args(["-c", SCRIPT]).arg(&self.path).arg(error)).map(drop)
    }

    /// Returns the mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the image file.
    #[must_use]
    pub fn image(&self) -> &Path {
        &self.image
    }

    /// Returns the device's write and flush counters, and the number of requests in flight.
    ///
    /// # Errors
    /// If the counters can't be read.
    pub fn received(&self) -> Result<(Vec<u64>, u64)> {
        let text = fs::read_to_string(format!("/sys/block/{}/stat", name(&self.disk)?))?;
        let numbers: Vec<u64> = text.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
        // These fields are the writes (4), sectors written (6), flushes (15) and requests in flight (8). See Linux's
        // Documentation/block/stat.rst.
        let field = |index: usize| numbers.get(index).copied().unwrap_or_default();
        Ok((vec![field(4), field(6), field(15)], field(8)))
    }

    /// Unmounts the file system.
    ///
    /// # Errors
    /// If it is still in use after several retries.
    pub fn unmount(mut self) -> Result<()> {
        self.try_unmount()
    }

    fn try_unmount(&mut self) -> Result<()> {
        const TRIES: u32 = 100;
        if !std::mem::take(&mut self.mounted) {
            return Ok(());
        }
        let mut tries = 0;
        loop {
            match run(Command::new("umount").arg(&self.path)) {
                // A process that was just killed, or a loop device that was just detached, may still be using it.
                Err(_) if tries < TRIES => tries += 1,
                unmounted => return unmounted.map(drop),
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        if let Err(error) = self.try_unmount() {
            eprintln!("{}: {error:#}", self.path.display());
        }
    }
}
