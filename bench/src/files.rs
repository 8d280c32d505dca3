//! Folders: how large, and a copy.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result};
use walkdir::WalkDir;

/// Bytes on the disk of all files below: of a file with holes, what is there.
///
/// # Errors
/// When a folder can't be read.
pub fn size(folder: &Path) -> Result<u64> {
    let files = WalkDir::new(folder).into_iter().map(|entry| entry?.metadata());
    files.map(|file| Ok(file.map(|file| if file.is_dir() { 0 } else { file.blocks() * 512 })?)).sum()
}

/// Copies a folder, and syncs the copy.
///
/// # Errors
/// When something can't be read or written.
pub fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from).with_context(|| from.display().to_string())? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &to)?;
        } else if entry.path().is_file() {
            // What is measured must not wait for it.
            fs::copy(entry.path(), &to)?;
            fs::File::open(&to)?.sync_all()?;
        }
    }
    Ok(())
}
