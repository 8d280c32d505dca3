//! Support for libfaketime, which gives a child process another wall clock.

use std::fs;
use std::path::PathBuf;
use std::process::Child;

/// Returns the library for `LD_PRELOAD`, if it is installed.
#[must_use]
pub fn library() -> Option<PathBuf> {
    let folders = fs::read_dir("/usr/lib").ok()?.flatten().map(|entry| entry.path());
    folders
        .chain(["/usr/lib".into()])
        .map(|folder| folder.join("faketime/libfaketimeMT.so.1"))
        .find(|path| path.is_file())
}

/// Removes the files that libfaketime leaves behind when a process is killed.
pub fn clean_up(child: &Child) {
    for name in ["faketime_shm", "sem.faketime_sem"] {
        let _ = fs::remove_file(format!("/dev/shm/{name}_{}", child.id()));
    }
}
