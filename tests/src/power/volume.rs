//! ext4 in an image file, on a loop device.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use super::cell::run;

/// A mounted file system. Dropped, it is unmounted, and its device is free.
#[derive(Debug)]
pub struct Volume {
    image: PathBuf,
    path: PathBuf,
    disk: PathBuf,
    device: PathBuf,
    mounted: bool,
}

/// What the system counts a disk's size in.
const SECTOR: u64 = 512;

fn name(device: &Path) -> Result<&str> {
    device.file_name().and_then(|name| name.to_str()).context("a device without a name")
}

impl Volume {
    /// Makes an image of so many MiB and mounts it at `path`, a directory that is made if need be.
    ///
    /// # Errors
    /// When a program fails.
    pub fn make(image: &Path, mebibytes: u64, path: &Path) -> Result<Self> {
        fs::File::create(image)?.set_len(mebibytes << 20)?;
        run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(image))?;
        Self::open(image, path)
    }

    /// Mounts what is in an image. What its journal holds is replayed first.
    ///
    /// # Errors
    /// When a program fails: so also when what is there is no file system that can be mounted.
    pub fn open(image: &Path, path: &Path) -> Result<Self> {
        fs::create_dir_all(path)?;
        // Through the page cache of the file system that the image is in: what is flushed goes on to its device,
        // and the rest is as in the memory of a drive.
        let mut attach = Command::new("losetup");
        attach.args(["--find", "--show", "--direct-io=off", "--partscan"]).arg(image);
        let disk = PathBuf::from(run(&mut attach)?);
        let mounted = Self::mount(&disk, image, path);
        // Detached while it is in use, it goes with the mount, whatever ends that.
        run(Command::new("losetup").arg("--detach").arg(&disk))?;
        mounted
    }

    /// Mounts the one partition of the disk, which is all of it: a partition's size can be changed while it is in
    /// use.
    fn mount(disk: &Path, image: &Path, path: &Path) -> Result<Self> {
        let sectors = fs::metadata(image)?.len() / SECTOR;
        run(Command::new("addpart").arg(disk).args(["1", "0", &sectors.to_string()]))?;
        let device = PathBuf::from(format!("{}p1", disk.display()));
        // A file system that has met an error takes no more writes: that is how disks fail in the field.
        let mut mount = Command::new("mount");
        run(mount.args(["-o", "noatime,errors=remount-ro"]).args([&device, path]))?;
        let disk = disk.to_owned();
        Ok(Self { image: image.to_owned(), path: path.to_owned(), disk, device, mounted: true })
    }

    /// From now on every read and write of what is not at the very beginning is an I/O error.
    ///
    /// # Errors
    /// When a program fails.
    pub fn break_device(&self) -> Result<()> {
        run(Command::new("resizepart").arg(&self.disk).args(["1", "8"])).map(drop)
    }

    /// The file system meets an error of its own, and takes no more writes.
    ///
    /// It is frozen meanwhile, so that no sync is on its way then: measured on Linux 6.18, ext4 can answer a sync
    /// that is under way when such an error aborts its journal with success, though what it was to write is lost.
    /// A bare loop of writes and `fdatasync` meets that too.
    ///
    /// # Errors
    /// When it can't be told to.
    pub fn make_read_only(&self) -> Result<()> {
        // The shell is not killed with us: what is frozen must be thawed.
        const SCRIPT: &str =
            r#"fsfreeze -f "$0" && { echo "by a test" > "$1"; told=$?; fsfreeze -u "$0"; exit $told; }"#;
        let error = format!("/sys/fs/ext4/{}/trigger_fs_error", name(&self.device)?);
        run(Command::new("sh").args(["-c", SCRIPT]).arg(&self.path).arg(error)).map(drop)
    }

    /// Where it is mounted.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Its image.
    #[must_use]
    pub fn image(&self) -> &Path {
        &self.image
    }

    /// How many writes and flushes the device has done, and how many requests are on their way.
    ///
    /// # Errors
    /// When the system does not tell.
    pub fn received(&self) -> Result<(Vec<u64>, u64)> {
        let text = fs::read_to_string(format!("/sys/block/{}/stat", name(&self.disk)?))?;
        let numbers: Vec<u64> = text.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
        // Documentation/block/stat.rst: writes, sectors written, requests in flight, flushes.
        let field = |index: usize| numbers.get(index).copied().unwrap_or_default();
        Ok((vec![field(4), field(6), field(15)], field(8)))
    }

    /// Unmounts it.
    ///
    /// # Errors
    /// When it stays in use.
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
                // Who has just been killed, or detached, may not have let go yet.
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
