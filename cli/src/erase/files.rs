//! Removes erased data from the files of an embedded store, in which neither database overwrites what it has deleted.

use std::fs;
use std::path::Path;

use anyhow::{Result, bail};
use einmal::__private::rewrite_store;
use einmal::store::embedded::EmbeddedConfig;
use einmal::store::sled::Sled;

use crate::args::{EngineArg, GlobalArgs};
use crate::exit::Exit;
use crate::output::errln;
use crate::store::Store;
use crate::text::error_chain;

const PURGE_BATCH: usize = 4096;

pub(super) const STILL_RUNNING: &str = "The bytes of any erased data remain in the store's files while its service runs. \
    To remove them, stop the service and repeat this command.";

/// Closes and rewrites a stopped embedded store. Returns [`Exit::Partial`] if the bytes remain in an embedded store.
pub(super) async fn remove_erased_bytes(global: &GlobalArgs, store: &mut Store) -> Result<Exit> {
    let Some(directory) = store.directory else {
        errln!("The database's files can still have the data.");
        return Ok(Exit::Success);
    };
    if !store.holds_files() {
        errln!("{STILL_RUNNING}");
        return Ok(Exit::Partial);
    }
    // An erasure does not see expired records, but the rewrite would copy them.
    if let Some(files) = store.files.take() {
        while files.purge_expired(PURGE_BATCH).await?.more {}
    }
    store.close().await?;
    errln!("Rewriting the store's files.");
    let engine = global.engine(directory);
    let rewritten = tokio::select! {
        rewritten = tokio::task::spawn_blocking(move || rewrite(directory, engine)) => rewritten?,
        // An interrupted rewrite loses nothing.
        Ok(()) = tokio::signal::ctrl_c() => return Ok(Exit::Interrupted),
    };
    if let Err(error) = rewritten {
        errln!(
            "The bytes of erased data remain in the store's files: {}\nRemove the cause, and repeat this command. It \
             needs room for a second copy of the store.",
            error_chain(&error)
        );
        return Ok(Exit::Partial);
    }
    errln!("The store's files no longer have any erased data.");
    Ok(Exit::Success)
}

fn rewrite(directory: &Path, engine: EngineArg) -> Result<()> {
    match engine {
        EngineArg::Sled => rewrite_store(&EmbeddedConfig::<Sled>::new(directory)?)?,
        #[cfg(feature = "fjall")]
        EngineArg::Fjall => rewrite_store(&einmal::FjallConfig::new(directory)?)?,
    }
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("einmal.reset.") {
            bail!("{} has the files from before a reset, so delete that directory", entry.path().display());
        }
    }
    Ok(())
}
