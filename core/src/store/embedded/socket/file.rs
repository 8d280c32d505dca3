//! Creates, removes and connects to the socket file. The file's permissions are the only access control.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use crate::store::embedded::open::{SOCKET, SOCKET_STAGING_DIR};

/// The socket's name in the staging directory. It is short because the length of a socket path is limited.
const STAGED_NAME: &str = "s";

/// The file of a socket that this process listens on.
#[derive(Debug)]
pub(super) struct SocketFile {
    pub(super) directory: PathBuf,
    /// The device and inode numbers of the file.
    identity: (u64, u64),
}

impl SocketFile {
    /// Removes the file, unless the directory has been replaced and the path now belongs to another store's socket.
    pub(super) fn remove(&self) {
        let path = self.directory.join(SOCKET);
        if identity(&path).is_ok_and(|found| found == self.identity) {
            let _ = fs::remove_file(path);
        }
    }
}

fn identity(path: &Path) -> io::Result<(u64, u64)> {
    fs::symlink_metadata(path).map(|found| (found.dev(), found.ino()))
}

/// Removes the socket files that a killed process left behind. The caller must have the store open, which guarantees
/// that no other process is listening.
pub(super) fn clear(directory: &Path) {
    let _ = fs::remove_file(directory.join(SOCKET));
    remove_staging_dir(&directory.join(SOCKET_STAGING_DIR));
}

fn remove_staging_dir(staging_dir: &Path) {
    if fs::symlink_metadata(staging_dir).is_ok_and(|found| found.is_dir()) {
        let _ = fs::remove_file(staging_dir.join(STAGED_NAME));
        let _ = fs::remove_dir(staging_dir);
    }
}

/// Creates the socket so that only its owner can ever connect.
///
/// A new socket gets its permissions from the umask, and accepts connections immediately. It is therefore created in
/// a private staging directory, and moved into place after its permissions are set.
pub(super) fn bind(directory: &Path) -> io::Result<(UnixListener, SocketFile)> {
    // The process may change its working directory before it closes the store.
    let directory = std::path::absolute(directory)?;
    let staging_dir =
        scopeguard::guard(directory.join(SOCKET_STAGING_DIR), |staging_dir| remove_staging_dir(&staging_dir));
    let listener = bind_in_staging_dir(&staging_dir)?;
    let staged_socket = staging_dir.join(STAGED_NAME);
    fs::set_permissions(&staged_socket, Permissions::from_mode(0o600))?;
    let identity = identity(&staged_socket)?;
    fs::rename(staged_socket, directory.join(SOCKET))?;
    Ok((listener, SocketFile { directory, identity }))
}

pub(super) fn bind_in_staging_dir(staging_dir: &Path) -> io::Result<UnixListener> {
    DirBuilder::new().mode(0o700).create(staging_dir)?;
    let mode = fs::metadata(staging_dir)?.mode();
    if mode & 0o700 != 0o700 {
        // A umask can also remove the owner's own permissions.
        fs::set_permissions(staging_dir, Permissions::from_mode(0o700))?;
    }
    with_address(staging_dir, STAGED_NAME, UnixListener::bind_addr)
}

pub(super) fn connect(directory: &Path) -> io::Result<UnixStream> {
    // Check for the file first, so that a missing socket is reported as missing even if its path is too long.
    fs::symlink_metadata(directory.join(SOCKET))?;
    with_address(directory, SOCKET, UnixStream::connect_addr)
}

/// Calls `use_address` on the address of a socket. An address is limited to about 100 bytes, so on Linux a longer path
/// is shortened through `/proc/self/fd`.
fn with_address<T>(
    directory: &Path,
    name: &str,
    use_address: impl FnOnce(&SocketAddr) -> io::Result<T>,
) -> io::Result<T> {
    match SocketAddr::from_pathname(directory.join(name)) {
        Err(_) if cfg!(any(target_os = "linux", target_os = "android")) => {
            let open = File::open(directory)?;
            use_address(&SocketAddr::from_pathname(format!("/proc/self/fd/{}/{name}", open.as_raw_fd()))?)
        }
        address => use_address(&address?),
    }
}
