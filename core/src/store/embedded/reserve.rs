//! The file `einmal.reserve`, which only occupies space. When another program fills the disk, the store deletes it,
//! and can then still finish its work and drain its queues. It outlives the process, so that a restart has room too.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::file_system::allocated_bytes;
use super::permissions;
use crate::logs::early::log_early;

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

    /// Deletes a file that reserves nothing, such as a sparse copy or a file that ZFS has compressed.
    pub(super) fn discard_if_sparse(&self) {
        if fs::metadata(&self.path).is_ok_and(|metadata| allocated_bytes(&metadata) < metadata.len()) {
            self.release();
        }
    }

    /// Returns the length of the file, which anyone may delete. ZFS counts new blocks only seconds later.
    pub(super) fn measure(&self) -> u64 {
        let bytes = fs::metadata(&self.path).map_or(0, |metadata| metadata.len());
        self.is_held.store(bytes > 0, Relaxed);
        bytes
    }

    pub(super) fn hold(&self, bytes: u64) {
        if self.has_failed.load(Relaxed) {
            return;
        }
        match allocate(&self.path, bytes, preallocate) {
            Ok(()) => self.is_held.store(true, Relaxed),
            Err(error) => {
                self.release();
                self.has_failed.store(true, Relaxed);
                log_early!(WARN, path = self.path.display(), error = error; "no space could be reserved, so a full disk will stop the store");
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

fn allocate(path: &Path, bytes: u64, preallocate: fn(&File, u64) -> io::Result<()>) -> io::Result<()> {
    let mut file = permissions::write_options().create(true).truncate(true).open(path)?;
    preallocate(&file, bytes)?;
    // ZFS reports success, but only sets the length.
    if allocated_bytes(&file.metadata()?) >= bytes {
        return Ok(());
    }
    // Zeroes or a repeated block would take little space on a file system that compresses or deduplicates.
    let mut block = vec![0_u8; 256 << 10];
    (0..bytes).step_by(block.len()).try_for_each(|_| {
        rand::fill(block.as_mut_slice());
        file.write_all(&block)
    })
}

/// Allocates blocks without writing them, if the file system can.
#[cfg(target_os = "linux")]
fn preallocate(file: &File, bytes: u64) -> io::Result<()> {
    match rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes) {
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::INTR) => Ok(()),
        allocated => Ok(allocated?),
    }
}

#[cfg(not(target_os = "linux"))]
fn preallocate(_: &File, _: u64) -> io::Result<()> {
    Ok(())
}

#[cfg(all(test, unix))]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn reserve_is_written_if_preallocation_only_sets_its_length() {
        let file = tempfile::NamedTempFile::new().unwrap();
        allocate(file.path(), 1 << 20, File::set_len).unwrap();
        let content = fs::read(file.path()).unwrap();
        assert_eq!(content.chunks(4096).collect::<HashSet<_>>().len(), 256, "every block must differ");
    }
}
