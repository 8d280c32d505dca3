//! Dispatches the offline commands, which take an embedded store's directory as their argument. All but `export` need
//! exclusive access to the store, and never prompt.

mod atomic_file;
mod keys;
mod maintenance;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Result, bail};
use einmal::store::embedded::Engine;
use einmal::store::sled::Sled;

use crate::args::{EngineArg, FormatArg, GlobalArgs, OfflineCommand};
use crate::store::{embedded_directory, has_store, may_contain_password};

pub(crate) fn run(global: &GlobalArgs, command: &OfflineCommand) -> Result<ExitCode> {
    let directory = match command.directory() {
        Some(directory) => directory,
        None => embedded_directory(global)?,
    };
    if !directory.exists() && may_contain_password(&directory.to_string_lossy()) {
        match online_equivalent(command) {
            Some(online) => bail!(
                "this argument must be a directory; for a server, use `einmal --store ADDRESS {online}`"
            ),
            None => bail!(
                "this argument must be a directory, because this command works only on sled and fjall stores"
            ),
        }
    }
    if command.directory().is_some() && (global.store.is_some() || global.store_file.is_some()) {
        bail!("--store and --store-file can't be used with a directory argument");
    }
    if global.json {
        bail!("--json can't be used with a command that opens a store's directory itself");
    }
    if !matches!(command, OfflineCommand::Import { .. }) && !has_store(directory) {
        bail!("there is no store in {}", directory.display());
    }
    let result = match global.engine(directory) {
        EngineArg::Sled => run_with_engine::<Sled>(directory, command),
        #[cfg(feature = "fjall")]
        EngineArg::Fjall => run_with_engine::<einmal::store::fjall::Fjall>(directory, command),
    };
    let is_locked = |error: &anyhow::Error| {
        error.downcast_ref().map(einmal::StoreError::kind) == Some(einmal::StoreErrorKind::Locked)
    };
    let Some(online) = online_equivalent(command) else { return result };
    match result {
        Err(error) if is_locked(&error) => {
            bail!("{error}, or ask that process with `einmal --store {} {online}`", directory.display())
        }
        result => result,
    }
}

/// Returns the command that does the same through `--store`.
const fn online_equivalent(command: &OfflineCommand) -> Option<&'static str> {
    match command {
        OfflineCommand::Stats { .. } => Some("stats"),
        OfflineCommand::Show { .. } => Some("get"),
        OfflineCommand::Forget { .. } => Some("forget"),
        OfflineCommand::Force { .. } => Some("force"),
        _ => None,
    }
}

fn run_with_engine<E: Engine>(directory: &Path, command: &OfflineCommand) -> Result<ExitCode> {
    match command {
        OfflineCommand::Verify { .. } => maintenance::verify::<E>(directory),
        OfflineCommand::Export { to, .. } => maintenance::export::<E>(directory, to),
        OfflineCommand::Import { from, accept_incomplete, .. } => {
            maintenance::import::<E>(directory, from, *accept_incomplete)
        }
        OfflineCommand::Convert { to: FormatArg::Compact, .. } => maintenance::convert::<E>(directory),
        OfflineCommand::Reset { .. } => maintenance::reset::<E>(directory),
        OfflineCommand::Stats { .. } => keys::stats::<E>(directory),
        OfflineCommand::Show { key, .. } => keys::show::<E>(directory, key),
        OfflineCommand::Forget { key, .. } => keys::forget::<E>(directory, key),
        OfflineCommand::Force { key, retention, .. } => keys::force::<E>(directory, key, *retention),
    }
}
