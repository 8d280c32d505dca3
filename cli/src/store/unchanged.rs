//! Reads a store without changing it or keeping a worker from starting. Opening an embedded store would do both, so
//! unless its worker runs, a temporary copy is opened.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use einmal::StoreError;
use einmal::operator::Operator;
use walkdir::{DirEntry, WalkDir};

use super::address::Address;
use super::{OpenMode, directory, has_store, with_store};
use crate::args::GlobalArgs;

const MAX_COPY_MIB: u64 = 256;

pub(crate) async fn read_unchanged<T>(
    global: &GlobalArgs,
    read: impl AsyncFnOnce(&Operator) -> Result<T>,
) -> Result<T> {
    #[allow(irrefutable_let_patterns, reason = "a build can have only embedded stores")]
    let Address::Directory(path) = Address::resolve(global)? else {
        return with_store(global, async |store| read(&store.operator).await).await;
    };
    ensure!(has_store(path), "there is no store yet");
    #[cfg(unix)]
    if let Some(store) = einmal::store::embedded::SocketStore::connect(path).await? {
        return read(&Operator::new(store)).await;
    }
    let copy = tokio::task::spawn_blocking(|| copy(path)).await??;
    let opened = Box::pin(directory::open(copy.path(), global.engine(path), OpenMode::Short)).await;
    let mut store = opened.map_err(|error| naming_original(error, copy.path(), path))?;
    let result = read(&store.operator).await;
    store.close().await?;
    result
}

/// Replaces the copy's path in the error of a store, because the copy is gone when the operator reads it.
fn naming_original(error: anyhow::Error, copy: &Path, original: &Path) -> anyhow::Error {
    let Some(kind) = error.downcast_ref().map(StoreError::kind) else { return error };
    let text = error.to_string().replace(&*copy.to_string_lossy(), &original.to_string_lossy());
    StoreError::new(kind, text).without_advice().into()
}

fn list(store: &Path) -> Result<Vec<DirEntry>> {
    let walk = WalkDir::new(store).follow_links(true).min_depth(1).sort_by_file_name().into_iter();
    Ok(walk.filter_entry(|entry| entry.file_name() != "lost+found").collect::<Result<_, _>>()?)
}

fn modification_times(entries: &[DirEntry]) -> Vec<Option<SystemTime>> {
    entries.iter().map(|entry| entry.metadata().ok()?.modified().ok()).collect()
}

fn copy(store: &Path) -> Result<tempfile::TempDir> {
    let entries = list(store)?;
    let modified = modification_times(&entries);
    let bytes: u64 = entries.iter().filter_map(|entry| Some(entry.metadata().ok()?.len())).sum();
    ensure!(
        bytes >> 20 <= MAX_COPY_MIB,
        "a store above {MAX_COPY_MIB} MiB is read only while its worker runs"
    );
    let mut builder = tempfile::Builder::new();
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    let copy = builder.prefix("einmal-doctor-").tempdir()?;
    for entry in entries {
        let target = copy.path().join(entry.path().strip_prefix(store)?);
        if entry.file_type().is_dir() {
            fs::create_dir(target)?;
        } else if entry.file_type().is_file() {
            fs::copy(entry.path(), target).context("the store can't be copied to the temporary directory")?;
        }
    }
    // A live copy could look damaged.
    ensure!(
        modification_times(&list(store)?) == modified,
        "a process without a socket is writing to the store"
    );
    Ok(copy)
}
