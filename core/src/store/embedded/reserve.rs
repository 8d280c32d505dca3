//! The file `einmal.reserve`, which only occupies space. When another program fills the disk, the store deletes it,
//! and can then still finish its work and drain its queues. It outlives the process, so that a restart has room too.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

#[derive(Debug)]
pub(super) struct Reserve {
    path: PathBuf,
    is_held: AtomicBool,
    /// Set if the disk has less space than it reports, as under a quota. Each further attempt would fill it again.
    has_failed: AtomicBool,
}

impl Reserve {
    pub(super) fn new(directory: &Path) -> Self {
        Self { path: directory.join("einmal.reserve"), is_held: false.into(), has_failed: false.into() }
    }

    pub(super) fn is_held(&self) -> bool {
        self.is_held.load(Relaxed)
    }

    /// Returns the size of the file, which anyone may delete.
    pub(super) fn measure(&self) -> u64 {
        let bytes = fs::metadata(&self.path).map_or(0, |metadata| metadata.len());
        self.is_held.store(bytes > 0, Relaxed);
        bytes
    }

    pub(super) fn hold(&self, bytes: u64) {
        if self.has_failed.load(Relaxed) {
            return;
        }
        match allocate(&self.path, bytes) {
            Ok(()) => self.is_held.store(true, Relaxed),
            Err(error) => {
                self.release();
                self.has_failed.store(true, Relaxed);
                tracing::warn!(path = %self.path.display(), %error, "no space could be reserved, so a full disk will stop the store");
            }
        }
    }

    /// Runs a write that is safe to repeat. If it fails, releases the reserve and runs it again.
    pub(super) fn spend_on<T, E>(&self, write: impl Fn() -> Result<T, E>) -> Result<T, E> {
        let was_held = self.is_held();
        write().or_else(|error| {
            if !was_held {
                return Err(error);
            }
            self.release();
            write()
        })
    }

    pub(super) fn release(&self) {
        // If this fails, the write that needed the space reports the error.
        let _ = fs::remove_file(&self.path);
        self.is_held.store(false, Relaxed);
    }
}

fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    let mut file = File::create(path)?;
    #[cfg(target_os = "linux")]
    match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes) {
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::INTR) => {}
        allocated => return Ok(allocated?),
    }
    // Zeroes would take no space on a file system that compresses.
    let block: Vec<u8> = std::iter::repeat_with(rand::random).take(256 << 10).collect();
    (0..bytes).step_by(block.len()).try_for_each(|_| file.write_all(&block))
}
