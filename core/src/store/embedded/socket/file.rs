//! The socket's file. Its mode is all that keeps other users out.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use crate::store::embedded::open::{SOCKET, SOCKET_STAGING_DIR};

/// Short, for a socket's path is bounded.
const STAGED_NAME: &str = "s";

/// The file of a socket that this process listens on.
#[derive(Debug)]
pub(super) struct SocketFile {
    pub(super) directory: PathBuf,
    identity: (u64, u64),
}

impl SocketFile {
    /// Removes it, unless the directory has been replaced and the name is another store's.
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

/// Removes what a killed process left. Only for who has the store open: then nobody else listens here.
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

/// A new socket has the mode that the umask leaves it, and listens at once. So it is made where nobody else can enter,
/// and gets its name when its mode is right.
pub(super) fn bind(directory: &Path) -> io::Result<(UnixListener, SocketFile)> {
    // The process may change its working directory before it closes the store.
    let directory = std::path::absolute(directory)?;
    let staging_dir = scopeguard::guard(directory.join(SOCKET_STAGING_DIR), |staging_dir| remove_staging_dir(&staging_dir));
    let listener = bind_in_staging_dir(&staging_dir)?;
    let made = staging_dir.join(STAGED_NAME);
    fs::set_permissions(&made, Permissions::from_mode(0o600))?;
    let identity = identity(&made)?;
    fs::rename(made, directory.join(SOCKET))?;
    Ok((listener, SocketFile { directory, identity }))
}

pub(super) fn bind_in_staging_dir(staging_dir: &Path) -> io::Result<UnixListener> {
    DirBuilder::new().mode(0o700).create(staging_dir)?;
    let mode = fs::metadata(staging_dir)?.mode();
    if mode & 0o700 != 0o700 {
        // A umask can take the owner's own rights too.
        fs::set_permissions(staging_dir, Permissions::from_mode(0o700))?;
    }
    with_address(staging_dir, STAGED_NAME, UnixListener::bind_addr)
}

pub(super) fn connect(directory: &Path) -> io::Result<UnixStream> {
    // First, so that a path which is too long is no error where there is no socket.
    fs::symlink_metadata(directory.join(SOCKET))?;
    with_address(directory, SOCKET, UnixStream::connect_addr)
}

/// An address has about 100 bytes. On Linux an open directory has a short name, however long its path is.
fn with_address<T>(directory: &Path, name: &str, with: impl FnOnce(&SocketAddr) -> io::Result<T>) -> io::Result<T> {
    match SocketAddr::from_pathname(directory.join(name)) {
        Err(_) if cfg!(any(target_os = "linux", target_os = "android")) => {
            let open = File::open(directory)?;
            with(&SocketAddr::from_pathname(format!("/proc/self/fd/{}/{name}", open.as_raw_fd()))?)
        }
        address => with(&address?),
    }
}
