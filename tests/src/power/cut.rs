//! The power goes: a copy of what the device has at that moment.
//!
//! The volume that is written to lies, as an image, in another one. That gives two devices, and two answers to
//! the question of what a drive keeps of what it was sent and not told to flush. Real drives are in between.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;

use super::acks;
use super::cell::run;
use super::volume::Volume;

/// In MiB. The outer one holds the inner one whole.
const INNER: u64 = 160;
const OUTER: u64 = 224;

/// What the drive keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Keeps {
    /// All that it had received: nothing was in a volatile cache. The writer is not stopped first, so that a sync
    /// can be cut in two.
    Received,
    /// What it was told to flush, and what it happened to write back by itself.
    Flushed,
}

/// A volume in a volume.
#[derive(Debug)]
pub struct Drive {
    // Dropped in this order.
    inner: Volume,
    outer: Volume,
}

impl Drive {
    /// A new drive in the directory `dir`: empty, or with what is in the image `from`.
    ///
    /// # Errors
    /// When it can't be made.
    pub fn make(dir: &Path, from: Option<&Path>) -> Result<Self> {
        fs::create_dir_all(dir)?;
        let outer = Volume::make(&dir.join("outer.img"), OUTER, &dir.join("outer"))?;
        let (image, path) = (outer.path().join("inner.img"), dir.join("inner"));
        let inner = match from {
            Some(from) => {
                copy(from, &image)?;
                Volume::open(&image, &path)?
            }
            None => Volume::make(&image, INNER, &path)?,
        };
        // What was there before the writer came is there for good.
        run(Command::new("sync").arg("--file-system").arg(inner.path()))?;
        run(Command::new("sync").arg("--file-system").arg(outer.path()))?;
        Ok(Self { inner, outer })
    }

    /// Where the writer writes.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.inner.path()
    }

    /// Cuts the power while `writer` writes, and returns what is left, mounted below the directory `dir`. The
    /// writer is dead then, and in `acks` is what it had acknowledged before, and nothing else.
    ///
    /// # Errors
    /// When a program fails, or the writer has ended by itself.
    pub fn cut(self, keeps: Keeps, writer: &mut Child, acks: &Path, dir: &Path) -> Result<RecoveredDrive> {
        fs::create_dir_all(dir)?;
        let ended = writer.try_wait()?;
        ensure!(ended.is_none(), "the writer ended by itself: {ended:?}");
        let (image, acknowledged) = match keeps {
            Keeps::Received => {
                // First what was acknowledged: what is acknowledged after this need not be there.
                let acknowledged = acks::length(acks)?;
                let image = dir.join("inner.img");
                frozen_copy(&self.outer, self.inner.image(), &image)?;
                (image, acknowledged)
            }
            Keeps::Flushed => {
                stop(writer)?;
                let acknowledged = acks::length(acks)?;
                let image = dir.join("outer.img");
                quiet_copy(&self.outer, &image)?;
                (image, acknowledged)
            }
        };
        writer.kill()?;
        writer.wait()?;
        acks::truncate(acks, acknowledged)?;
        drop(self);
        let outer = match keeps {
            Keeps::Received => None,
            Keeps::Flushed => Some(Volume::open(&image, &dir.join("outer"))?),
        };
        let image = outer.as_ref().map_or(image, |outer| outer.path().join("inner.img"));
        let inner = Volume::open(&image, &dir.join("inner"))?;
        Ok(RecoveredDrive { inner, image, outer })
    }
}

/// What a power loss left.
#[derive(Debug)]
pub struct RecoveredDrive {
    // Dropped in this order.
    inner: Volume,
    image: PathBuf,
    outer: Option<Volume>,
}

impl RecoveredDrive {
    /// Where it is mounted.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.inner.path()
    }

    /// A new drive, in the directory `dir`, with what is there.
    ///
    /// # Errors
    /// When a program fails.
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

/// Copies the inner image in one moment: while the outer file system is frozen, its device gets nothing, though
/// the writer is in the middle of something.
fn frozen_copy(outer: &Volume, image: &Path, to: &Path) -> Result<()> {
    // The shell is not killed with us: what is frozen must be thawed, or it stays for ever.
    const SCRIPT: &str =
        r#"fsfreeze -f "$0" && { cp --sparse=always "$1" "$2"; copied=$?; fsfreeze -u "$0"; exit $copied; }"#;
    run(Command::new("sh").args(["-c", SCRIPT]).args([outer.path(), image, to])).map(drop)
}

/// Copies the outer image while its device gets nothing, which its counters show: a copy that took in half of a
/// write and all of a later one would be the loss of no drive.
fn quiet_copy(outer: &Volume, to: &Path) -> Result<()> {
    const TRIES: usize = 200;
    for _ in 0..TRIES {
        let before = outer.received()?;
        copy(outer.image(), to)?;
        if before.1 == 0 && outer.received()? == before {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    bail!("the device never stood still");
}

/// Stops the process, and waits until each of its threads stands still.
fn stop(process: &Child) -> Result<()> {
    const TRIES: usize = 5_000;
    let pid = Pid::from_raw(i32::try_from(process.id())?).context("no process id")?;
    kill_process(pid, Signal::STOP)?;
    for _ in 0..TRIES {
        let mut stopped = true;
        for thread in fs::read_dir(format!("/proc/{}/task", process.id()))? {
            // A thread can end meanwhile.
            let stat = fs::read_to_string(thread?.path().join("stat")).unwrap_or_default();
            let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
            stopped &= matches!(state, None | Some('T'));
        }
        if stopped {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    bail!("the writer does not stand still");
}
