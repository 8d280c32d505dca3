//! The directory for the worker's files. They are deleted at the end of the run, or by the next run after a kill.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::Args;
use crate::journal::{DELIVERIES, STARTS};
use crate::ledger::STORE;

/// A marker file, which shows that the other files belong to a run that has not finished.
const UNFINISHED: &str = "quickstart.unfinished";
/// All files that a run creates. No other file is ever deleted.
const RUN_FILES: [&str; 4] = [STORE, STARTS, DELIVERIES, UNFINISHED];

pub(crate) struct WorkDir {
    pub(crate) path: PathBuf,
    /// Whether the directory was created for this run, and is deleted with it. A `--store` directory is only emptied.
    temporary: bool,
    pub(crate) keep: bool,
    _lock: File,
}

impl WorkDir {
    pub(crate) fn new(args: &Args) -> Result<Self> {
        let path = match &args.store {
            Some(path) => path.clone(),
            None => tempfile::tempdir().context("could not create a temporary directory")?.keep(),
        };
        let shown = path.display();
        fs::create_dir_all(&path).with_context(|| format!("could not create {shown}"))?;
        let lock = File::open(&path)?;
        ensure!(
            !matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)),
            "--store {shown} is used by another run"
        );
        if path.join(UNFINISHED).exists() {
            remove(&path, &RUN_FILES)?;
        }
        let used = fs::read_dir(&path)?.next().is_some();
        ensure!(
            !used,
            "--store {shown} is not empty: its stored outcomes would turn this run's events into duplicates"
        );
        File::create(path.join(UNFINISHED)).with_context(|| format!("could not write in {shown}"))?;
        Ok(Self { path, temporary: args.store.is_none(), keep: args.keep, _lock: lock })
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        let removed = match (self.keep, self.temporary) {
            (true, _) => remove(&self.path, &[UNFINISHED]),
            (false, true) => fs::remove_dir_all(&self.path),
            (false, false) => remove(&self.path, &RUN_FILES),
        };
        if let Err(error) = removed {
            eprintln!("could not remove the files in {}: {error}", self.path.display());
        }
    }
}

fn remove(directory: &Path, names: &[&str]) -> io::Result<()> {
    let mut existing = names.iter().map(|name| directory.join(name)).filter(|path| path.exists());
    existing.try_for_each(|path| if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) })
}
