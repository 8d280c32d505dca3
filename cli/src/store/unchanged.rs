//! Reads a store without changing it or keeping a worker from starting. Opening an embedded store would do both, so
//! unless its worker runs, a temporary copy is opened.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use einmal::operator::Operator;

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
    let mut store = Box::pin(directory::open(copy.path(), global.engine(path), OpenMode::Short)).await?;
    let result = read(&store.operator).await;
    store.close().await?;
    result
}

fn copy(store: &Path) -> Result<tempfile::TempDir> {
    let walk = walkdir::WalkDir::new(store).follow_links(true).min_depth(1).into_iter();
    let entries: Vec<_> =
        walk.filter_entry(|entry| entry.file_name() != "lost+found").collect::<Result<_, _>>()?;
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
    Ok(copy)
}
