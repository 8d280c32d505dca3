//! The commands that take a directory as their argument. They need the store for themselves, and ask nothing.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Result, bail};
use einmal::store::embedded::Engine;
use einmal::store::sled::Sled;

use crate::args::{Alone, EngineArg, Global};
use crate::store::{has_store, may_hold_password};
use crate::{care, keys};

pub(crate) fn run(global: &Global, command: &Alone) -> Result<ExitCode> {
    let directory = command.directory();
    if !directory.exists() && may_hold_password(&directory.to_string_lossy()) {
        bail!("a directory is needed here; an address goes behind --store");
    }
    if global.json || global.store.is_some() || global.store_file.is_some() {
        bail!("with a directory as the argument there is no --store, --store-file or --json");
    }
    if !matches!(command, Alone::Import { .. }) && !has_store(directory) {
        bail!("there is no store in {}", directory.display());
    }
    match global.engine(directory) {
        EngineArg::Sled => on::<Sled>(directory, command),
        #[cfg(feature = "fjall")]
        EngineArg::Fjall => on::<einmal::store::fjall::Fjall>(directory, command),
    }
}

fn on<E: Engine>(directory: &Path, command: &Alone) -> Result<ExitCode> {
    match command {
        Alone::Verify { .. } => care::verify::<E>(directory),
        Alone::Export { to, .. } => care::export::<E>(directory, to),
        Alone::Import { from, accept_incomplete, .. } => {
            care::import::<E>(directory, from, *accept_incomplete)
        }
        Alone::Reset { .. } => care::reset::<E>(directory),
        Alone::Stats { .. } => keys::stats::<E>(directory),
        Alone::Show { key, .. } => keys::show::<E>(directory, key),
        Alone::Forget { key, .. } => keys::forget::<E>(directory, key),
        Alone::Force { key, retention, .. } => keys::force::<E>(directory, key, *retention),
    }
}
