//! The socket's file. Its mode is all that keeps other users out.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use crate::store::embedded::open::{SOCKET, SOCKET_BEING_MADE};

/// Short, for a socket's path is bounded.
const HIDDEN: &str = "s";

/// The file of a socket that this process listens on.
#[derive(Debug)]
pub(super) struct Bound {
    pub(super) directory: PathBuf,
    identity: (u64, u64),
}

impl Bound {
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
    clear_hidden(&directory.join(SOCKET_BEING_MADE));
}

fn clear_hidden(hidden: &Path) {
    if fs::symlink_metadata(hidden).is_ok_and(|found| found.is_dir()) {
        let _ = fs::remove_file(hidden.join(HIDDEN));
        let _ = fs::remove_dir(hidden);
    }
}

/// A new socket has the mode that the umask leaves it, and listens at once. So it is made where nobody else can enter,
/// and gets its name when its mode is right.
pub(super) fn bind(directory: &Path) -> io::Result<(UnixListener, Bound)> {
    // The process may change its working directory before it closes the store.
    let directory = std::path::absolute(directory)?;
    let hidden = scopeguard::guard(directory.join(SOCKET_BEING_MADE), |hidden| clear_hidden(&hidden));
    let listener = bind_hidden(&hidden)?;
    let made = hidden.join(HIDDEN);
    fs::set_permissions(&made, Permissions::from_mode(0o600))?;
    let identity = identity(&made)?;
    fs::rename(made, directory.join(SOCKET))?;
    Ok((listener, Bound { directory, identity }))
}

pub(super) fn bind_hidden(hidden: &Path) -> io::Result<UnixListener> {
    DirBuilder::new().mode(0o700).create(hidden)?;
    let mode = fs::metadata(hidden)?.mode();
    if mode & 0o700 != 0o700 {
        // A umask can take the owner's own rights too.
        fs::set_permissions(hidden, Permissions::from_mode(0o700))?;
    }
    at(hidden, HIDDEN, UnixListener::bind_addr)
}

pub(super) fn connect(directory: &Path) -> io::Result<UnixStream> {
    // First, so that a path which is too long is no error where there is no socket.
    fs::symlink_metadata(directory.join(SOCKET))?;
    at(directory, SOCKET, UnixStream::connect_addr)
}

/// An address has about 100 bytes. On Linux an open directory has a short name, however long its path is.
fn at<T>(directory: &Path, name: &str, with: impl FnOnce(&SocketAddr) -> io::Result<T>) -> io::Result<T> {
    match SocketAddr::from_pathname(directory.join(name)) {
        Err(_) if cfg!(any(target_os = "linux", target_os = "android")) => {
            let open = File::open(directory)?;
            with(&SocketAddr::from_pathname(format!("/proc/self/fd/{}/{name}", open.as_raw_fd()))?)
        }
        address => with(&address?),
    }
}
