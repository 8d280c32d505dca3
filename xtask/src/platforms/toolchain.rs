//! Installs the standard library of another target: with rustup if it can fetch it, and otherwise from conda-forge.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::command::{capture, cargo, conda_forge, outside_xtask, run as run_command, succeeds};
use crate::consent;

/// The folder with `cargo` and `rustc`, or `None` for the toolchain that runs this task.
pub(super) struct Toolchain(Option<PathBuf>);

impl Toolchain {
    pub(super) fn for_target(root: &Path, target: &str) -> Result<Self> {
        let libraries =
            capture(Command::new("rustc").args(["--print", "target-libdir", "--target", target]))?;
        if Path::new(libraries.trim()).is_dir() {
            return Ok(Self(None));
        }
        let folder = root.join("target").join(format!("rust-{target}"));
        let bin = folder.join("bin");
        if !succeeds(Command::new(bin.join("cargo")).arg("--version")) {
            consent::ask(&[format!(
                "with rustup, or with micromamba into {}: Rust for {target}",
                folder.display()
            )])?;
            if run_command(Command::new("rustup").args(["target", "add", target])).is_ok() {
                return Ok(Self(None));
            }
            let rust = concat!("rust>=", env!("CARGO_PKG_RUST_VERSION"));
            let mut install =
                conda_forge(rust, &folder).context("rustup can't install it, and micromamba is missing")?;
            run_command(install.arg(format!("rust-std-{target}")))?;
        }
        Ok(Self(Some(bin)))
    }

    pub(super) fn cargo(&self, root: &Path) -> Command {
        let Some(bin) = &self.0 else { return cargo(root) };
        let mut command = outside_xtask(&bin.join("cargo"), root);
        command.env("RUSTC", bin.join("rustc")).env_remove("CARGO");
        command
    }
}
