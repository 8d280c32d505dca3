//! Chooses the directory for the data of test servers.

use std::io::Result;
use std::path::PathBuf;

use tempfile::TempDir;

const RAM_DISK: &str = "/dev/shm";
/// The free space that the RAM disk must have. All tests together need about 1 GiB, and in a container `/dev/shm` has
/// only 64 MiB.
const MIN_FREE_BYTES: u64 = 4 << 30;

/// Returns the parent directory for server data: `/dev/shm` if it has enough free space, otherwise the temporary
/// directory.
///
/// In memory, a server's fsync costs no CPU time, and killing the server loses no more data than on a disk. Don't use
/// this directory for Einmal's own files or for benchmarks.
#[must_use]
pub fn server_data_dir() -> PathBuf {
    match rustix::fs::statvfs(RAM_DISK) {
        Ok(memory) if memory.f_bavail.saturating_mul(memory.f_frsize) >= MIN_FREE_BYTES => RAM_DISK.into(),
        _ => std::env::temp_dir(),
    }
}

/// Creates a temporary directory in [`server_data_dir`].
///
/// # Errors
/// If the directory can't be created.
pub fn server_folder() -> Result<TempDir> {
    tempfile::tempdir_in(server_data_dir())
}
