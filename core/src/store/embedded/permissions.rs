//! Keeps a store's files from other users, because they contain results and payloads. The umask decides what the
//! owner's group may do.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::path::Path;

/// Creates a directory unless it exists. Missing parents get the usual permissions, because other programs may use them.
pub(super) fn create_directory(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent().filter(|_| !path.is_dir()) {
        fs::create_dir_all(parent)?;
    }
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o770);
    builder.recursive(true).create(path)
}

/// Returns the options for writing to a file of the store, which may have to be created.
pub(super) fn write_options() -> OpenOptions {
    let mut options = File::options();
    options.write(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o660);
    options
}

/// Takes the permissions of other users off a store's directory, and off the files that a database or an earlier
/// version has created in it. Errors are ignored, because some file systems have no permissions.
#[cfg(unix)]
pub(super) fn restrict(directory: &Path) {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    const OTHERS: u32 = 0o007;
    /// Marks a directory that several users share, such as `/tmp`.
    const STICKY: u32 = 0o1000;

    let user = rustix::process::geteuid().as_raw();
    // If root opens a service's store, the service may need those permissions for whatever root owns there.
    let journal = fs::metadata(directory.join(super::journal::FILE_NAME));
    if journal.is_ok_and(|journal| ![user, 0].contains(&journal.uid())) {
        return;
    }
    let names = super::open::file_names(directory).unwrap_or_default();
    let files = names.iter().filter(|name| is_store_file(&name.to_string_lossy()));
    let paths = files.map(|name| directory.join(name)).filter(|path| !path.is_symlink());
    for path in paths.chain([directory.to_owned()]) {
        if let Ok(metadata) = fs::metadata(&path)
            && metadata.uid() == user
            && metadata.mode() & OTHERS != 0
            && metadata.mode() & STICKY == 0
        {
            let _ = fs::set_permissions(&path, fs::Permissions::from_mode(metadata.mode() & 0o7770));
        }
    }
}

#[cfg(not(unix))]
pub(super) fn restrict(_: &Path) {}

#[cfg(unix)]
fn is_store_file(name: &str) -> bool {
    ["db", "conf", "blobs"].contains(&name) || name.starts_with("snap.") || name.starts_with("einmal.")
}
