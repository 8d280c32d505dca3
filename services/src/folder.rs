//! Where the servers of tests have their data.

use std::io::Result;
use std::path::PathBuf;

use tempfile::TempDir;

const MEMORY: &str = "/dev/shm";
/// All tests together take about 1 GiB. A container has 64 MiB there.
const MIN_FREE_BYTES: u64 = 4 << 30;

/// In memory, where there is room. A server's syncs then cost no CPU, and a kill takes no more from it than on a disk.
/// Not for Einmal's own files, or for benchmarks.
#[must_use]
pub fn place_of_servers() -> PathBuf {
    match rustix::fs::statvfs(MEMORY) {
        Ok(memory) if memory.f_bavail.saturating_mul(memory.f_frsize) >= MIN_FREE_BYTES => MEMORY.into(),
        _ => std::env::temp_dir(),
    }
}

/// A new folder in [that place](place_of_servers).
///
/// # Errors
/// When it can't be made.
pub fn server_folder() -> Result<TempDir> {
    tempfile::tempdir_in(place_of_servers())
}
