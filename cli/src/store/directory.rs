//! Opens an embedded store through its worker's Unix socket, or directly if no worker is running.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Result, bail};
use einmal::StoreError;
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};

use super::{OpenMode, Store};
use crate::args::EngineArg;
use crate::exit::Exit;
use crate::output::errln;
use crate::text::sanitize;

pub(super) type CloseFuture = Pin<Box<dyn Future<Output = Result<(), StoreError>> + Send>>;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How often opening a locked store is retried. A starting worker locks the files before it listens on the socket,
/// and another command can lock them briefly.
const MAX_RETRIES: u32 = 10;

/// Returns whether `directory` contains any file of a store, even a damaged one. Without this check, a mistyped path
/// would be reported as a damaged store, or files would be created there.
pub(crate) fn has_store(directory: &Path) -> bool {
    let is_ours = |name: &OsStr| name == "db" || name.to_string_lossy().starts_with("einmal.");
    fs::read_dir(directory).is_ok_and(|entries| entries.flatten().any(|entry| is_ours(&entry.file_name())))
}

pub(super) async fn open(path: &Path, engine: EngineArg, mode: OpenMode) -> Result<Store> {
    let name = std::path::absolute(path)?.display().to_string();
    match fs::metadata(path.join("einmal.started")) {
        Ok(_) => {}
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            bail!("permission denied for {name}: run this command as the worker's user")
        }
        Err(_) if path.is_file() => {
            bail!("{name} is a file; if it contains an address, pass it with --store-file")
        }
        Err(_) => bail!("there is no store in {name}"),
    }
    let mut retries = 0_u32;
    loop {
        #[cfg(unix)]
        if let Some(store) = einmal::store::embedded::SocketStore::connect(path).await? {
            return Ok(Store::new(store, &name));
        }
        if mode == OpenMode::Short {
            let opened = match engine {
                EngineArg::Sled => open_directly::<einmal::store::sled::Sled>(path, &name).await,
                #[cfg(feature = "fjall")]
                EngineArg::Fjall => open_directly::<einmal::store::fjall::Fjall>(path, &name).await,
            };
            match opened {
                Err(error) if retries < MAX_RETRIES && Exit::for_error(&error) == Exit::Unavailable => {}
                opened => return opened,
            }
        } else if cfg!(not(unix)) {
            bail!("connecting to an embedded store through its worker is supported only on Unix");
        } else if retries == 0 {
            errln!("Waiting for a worker to open {}.", sanitize(&name));
        }
        retries = retries.saturating_add(1);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn open_directly<E: Engine>(path: &Path, name: &str) -> Result<Store> {
    // The worker's limits are not stored, so they are unknown here. Use very high limits, so that a store that
    // exceeds the defaults still accepts an audit entry.
    let config = EmbeddedConfig::<E>::builder(path).max_bytes(16 << 40);
    // Don't listen on the socket, because other commands would mistake this process for a worker.
    let store = EmbeddedStore::open(config.socket(false).build()?).await?;
    let opened = Store { files: Some(Box::new(store.clone())), ..Store::new(store.clone(), name) };
    Ok(Store { close_files: Some(Box::pin(async move { store.close().await })), ..opened })
}
