//! Simulates a power loss by copying the contents of a block device at one instant.
//!
//! The image of the volume under test (the inner volume) is stored in another, outer volume. Copying one image or the
//! other models the two extremes of which unflushed writes a drive preserves: all of them, or only those that
//! happened to be written back. Real drives are in between.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;

use super::acks;
use super::sandbox::run;
use super::volume::Volume;

/// The size of the inner volume, in MiB. Its image must fit into the outer volume.
const INNER_MIB: u64 = 160;
const OUTER_MIB: u64 = 224;

/// Which writes survive the power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum SurvivingWrites {
    /// All writes that the drive has received, as if it had no volatile cache. The writer is not stopped first, so
    /// the power loss can interrupt a sync.
    Received,
    /// Only writes that were flushed, or that the drive happened to write back.
    Flushed,
}

/// A simulated drive: a volume whose image is stored in another volume.
#[derive(Debug)]
pub struct Drive {
    // The fields must be dropped in this order.
    inner: Volume,
    outer: Volume,
}

impl Drive {
    /// Creates a drive in `dir`. It is empty, or a copy of the image `from`.
    ///
    /// # Errors
    /// If the drive can't be created.
    pub fn make(dir: &Path, from: Option<&Path>) -> Result<Self> {
        fs::create_dir_all(dir)?;
        let outer = Volume::make(&dir.join("outer.img"), OUTER_MIB, &dir.join("outer"))?;
        let (image, path) = (outer.path().join("inner.img"), dir.join("inner"));
        let inner = match from {
            Some(from) => {
                copy(from, &image)?;
                Volume::open(&image, &path)?
            }
            None => Volume::make(&image, INNER_MIB, &path)?,
        };
        // Make the initial contents durable.
        run(Command::new("sync").arg("--file-system").arg(inner.path()))?;
        run(Command::new("sync").arg("--file-system").arg(outer.path()))?;
        Ok(Self { inner, outer })
    }

    /// Returns the mount point of the volume under test.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.inner.path()
    }

    /// Simulates a power loss while `writer` is running, and mounts the surviving data under `dir`. It kills the
    /// writer, and truncates the log `acks` to the operations that were acknowledged before the power loss.
    ///
    /// # Errors
    /// If a command fails, or the writer has already exited.
    pub fn cut(
        self,
        surviving: SurvivingWrites,
        writer: &mut Child,
        acks: &Path,
        dir: &Path,
    ) -> Result<RecoveredDrive> {
        fs::create_dir_all(dir)?;
        let ended = writer.try_wait()?;
        ensure!(ended.is_none(), "the writer exited unexpectedly: {ended:?}");
        let (image, acknowledged) = match surviving {
            SurvivingWrites::Received => {
                // Read the log before copying. Operations that are acknowledged later need not be in the copy.
                let acknowledged = acks::length(acks)?;
                let image = dir.join("inner.img");
                copy_while_frozen(&self.outer, self.inner.image(), &image)?;
                (image, acknowledged)
            }
            SurvivingWrites::Flushed => {
                stop(writer)?;
                let acknowledged = acks::length(acks)?;
                let image = dir.join("outer.img");
                copy_while_idle(&self.outer, &image)?;
                (image, acknowledged)
            }
        };
        writer.kill()?;
        writer.wait()?;
        acks::truncate(acks, acknowledged)?;
        drop(self);
        let outer = match surviving {
            SurvivingWrites::Received => None,
            SurvivingWrites::Flushed => Some(Volume::open(&image, &dir.join("outer"))?),
        };
        let image = outer.as_ref().map_or(image, |outer| outer.path().join("inner.img"));
        let inner = Volume::open(&image, &dir.join("inner"))?;
        Ok(RecoveredDrive { inner, image, outer })
    }
}

/// The contents of a drive after a power loss, mounted again.
#[derive(Debug)]
pub struct RecoveredDrive {
    // The fields must be dropped in this order.
    inner: Volume,
    image: PathBuf,
    outer: Option<Volume>,
}

impl RecoveredDrive {
    /// Returns the mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.inner.path()
    }

    /// Copies the contents to a new drive in `dir`, for the next power loss.
    ///
    /// # Errors
    /// If a command fails.
    pub fn into_drive(self, dir: &Path) -> Result<Drive> {
        let Self { inner, image, outer } = self;
        inner.unmount()?;
        let drive = Drive::make(dir, Some(&image))?;
        drop(outer);
        Ok(drive)
    }
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    run(Command::new("cp").arg("--sparse=always").args([from, to])).map(drop)
}

/// Copies the inner image atomically. While the outer file system is frozen, no write reaches the image, even if the
/// writer is in the middle of an operation.
fn copy_while_frozen(outer: &Volume, image: &Path, to: &Path) -> Result<()> {
    // The shell survives if this process is killed, so the file system is always thawed.
    const SCRIPT: &str =
        r#"fsfreeze -f "$0" && { cp --sparse=always "$1" "$2"; copied=$?; fsfreeze -u "$0"; exit $copied; }"#;
    run(Command::new("sh").args(["-c", SCRIPT]).args([outer.path(), image, to])).map(drop)
}

/// Copies the outer image, and retries until the device's counters show that nothing was written during the copy. A
/// copy with half of one write and all of a later one would not match any real power loss.
fn copy_while_idle(outer: &Volume, to: &Path) -> Result<()> {
    const TRIES: usize = 200;
    for _ in 0..TRIES {
        let before = outer.received()?;
        copy(outer.image(), to)?;
        // The second field is the number of requests in flight.
        if before.1 == 0 && outer.received()? == before {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    bail!("the device was never idle during a copy");
}

/// Sends SIGSTOP to the process, and waits until all its threads have stopped.
fn stop(process: &Child) -> Result<()> {
    const TRIES: usize = 5_000;
    let pid = Pid::from_raw(i32::try_from(process.id())?).context("invalid process ID")?;
    kill_process(pid, Signal::STOP)?;
    for _ in 0..TRIES {
        let mut stopped = true;
        for thread in fs::read_dir(format!("/proc/{}/task", process.id()))? {
            // The thread may have exited in the meantime.
            let stat = fs::read_to_string(thread?.path().join("stat")).unwrap_or_default();
            let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
            stopped &= matches!(state, None | Some('T'));
        }
        if stopped {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    bail!("the writer did not stop after SIGSTOP");
}
