//! `einmal`: looks into an embedded store that no worker has open, and takes care of it.

mod args;
mod care;
mod keys;
mod output;
mod whole;

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Parser;
use einmal::store::embedded::Engine;
use einmal::store::sled::Sled;

use crate::args::{Args, Command, EngineArg};
use crate::output::remark;

fn main() -> ExitCode {
    let args = Args::parse();
    let done = match args.engine() {
        EngineArg::Sled => run::<Sled>(&args),
        #[cfg(feature = "fjall")]
        EngineArg::Fjall => run::<einmal::store::fjall::Fjall>(&args),
    };
    done.unwrap_or_else(|error| {
        remark!("einmal: {error:#}");
        ExitCode::from(2)
    })
}

fn run<E: Engine>(args: &Args) -> Result<ExitCode> {
    let directory = args.command.directory();
    if !matches!(args.command, Command::Import { .. }) && !has_store(directory) {
        bail!("there is no store in {}", directory.display());
    }
    match &args.command {
        Command::Verify { .. } => care::verify::<E>(directory),
        Command::Export { to, .. } => care::export::<E>(directory, to),
        Command::Import { from, accept_incomplete, .. } => {
            care::import::<E>(directory, from, *accept_incomplete)
        }
        Command::Reset { .. } => care::reset::<E>(directory),
        Command::Stats { .. } => keys::stats::<E>(directory),
        Command::Show { key, .. } => keys::show::<E>(directory, key),
        Command::Forget { key, .. } => keys::forget::<E>(directory, key),
        Command::Force { key, retention, .. } => keys::force::<E>(directory, key, *retention),
    }
}

/// Whether anything of a store is there, damaged or not: a mistyped path is no damage, and nothing is made there.
fn has_store(directory: &Path) -> bool {
    let is_ours = |name: &OsStr| name == "db" || name.to_string_lossy().starts_with("einmal.");
    fs::read_dir(directory).is_ok_and(|entries| entries.flatten().any(|entry| is_ours(&entry.file_name())))
}
