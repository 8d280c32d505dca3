//! Checks an embedded store for `einmal doctor`. Its database is never opened, because that would write to the files
//! and keep a worker from starting.

use std::path::Path;

use anyhow::Result;
use einmal::check::Finding;
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore};

use super::has_store;
use crate::args::EngineArg;
use crate::doctor::Checked;

pub(super) async fn check(path: &Path, engine: EngineArg) -> Result<Checked> {
    let path = std::path::absolute(path)?;
    let mut findings = vec![match engine {
        EngineArg::Sled => {
            EmbeddedStore::<einmal::store::sled::Sled>::check_directory(&EmbeddedConfig::new(&path)?)
        }
        #[cfg(feature = "fjall")]
        EngineArg::Fjall => einmal::FjallStore::check_directory(&EmbeddedConfig::new(&path)?),
    }];
    if !findings.iter().any(Finding::is_failure) {
        #[cfg(unix)]
        findings.push(permissions(&path));
        if has_store(&path) {
            findings.push(
                contents(&path).await.unwrap_or_else(|error| Finding::from_store_error("contents", &error)),
            );
        }
    }
    Ok((path.display().to_string(), findings))
}

/// Checks the directory and its entries, or the directory in which a worker would create the store.
#[cfg(unix)]
fn permissions(path: &Path) -> Finding {
    use rustix::fs::{Access, access};
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    let nearest = path.ancestors().find(|ancestor| ancestor.exists()).map(Path::to_owned);
    for path in nearest.into_iter().chain(entries.filter(|entry| !entry.ends_with("lost+found"))) {
        match access(&path, Access::READ_OK | Access::WRITE_OK) {
            // A running worker removes old log files.
            Ok(()) | Err(rustix::io::Errno::NOENT) => {}
            Err(error) => {
                let found = format!("this user can't write to {}: {error}", path.display());
                let fix = "run this command as the worker's user, and give that user a writable volume";
                return Finding::failed("permissions", found, fix);
            }
        }
    }
    Finding::passed("permissions", "this user may write the store's files")
}

#[cfg_attr(not(unix), allow(unused_variables, clippy::unused_async, reason = "only Unix has the socket"))]
async fn contents(path: &Path) -> Result<Finding, einmal::StoreError> {
    #[cfg(unix)]
    if let Some(store) = einmal::store::embedded::SocketStore::connect(path).await? {
        let keys = einmal::DedupStore::stats(&store).await?.keys;
        let found =
            format!("a worker has the store open (keys: {keys}), and must stop before the next one starts");
        return Ok(Finding::passed("contents", found));
    }
    let found = "no worker responds on the store's socket, and opening the files would change them";
    Ok(Finding::unchecked("contents", found, "to look for damage, run `einmal verify` on the directory"))
}
