//! Installs another version of Rust, or another target: with rustup if it can fetch them, and otherwise from conda-forge.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::command::{capture, cargo, conda_forge, outside_xtask, run as run_command, succeeds};
use crate::consent;

/// A version for which conda-forge has the standard libraries of other targets.
const CONDA_CROSS_VERSION: &str = "1.94.0";

/// The folder with `cargo` and `rustc`, or `None` for the toolchain that runs this task.
pub(super) struct Toolchain(Option<PathBuf>);

impl Toolchain {
    pub(super) fn for_target(root: &Path, target: &str) -> Result<Self> {
        let libraries =
            capture(Command::new("rustc").args(["--print", "target-libdir", "--target", target]))?;
        if Path::new(libraries.trim()).is_dir() {
            return Ok(Self(None));
        }
        let packages = [format!("rust={CONDA_CROSS_VERSION}"), format!("rust-std-{target}")];
        Self::install(root, target, &packages, || rustup(&["target", "add", target]).then_some(Self(None)))
    }

    pub(super) fn from_version(root: &Path, version: &str) -> Result<Self> {
        let sysroot = || {
            let mut rustc = Command::new("rustup");
            // Unlike `rustup which`, this never installs the toolchain.
            let output = rustc.args(["run", version, "rustc", "--print", "sysroot"]).output().ok()?;
            let folder = PathBuf::from(str::from_utf8(&output.stdout).ok()?.trim());
            output.status.success().then(|| Self(Some(folder.join("bin"))))
        };
        let install = ["toolchain", "install", version, "--profile=minimal", "--no-self-update"];
        let with_rustup = || rustup(&install).then(sysroot).flatten();
        sysroot().map_or_else(|| Self::install(root, version, &[format!("rust={version}")], with_rustup), Ok)
    }

    fn install(
        root: &Path,
        name: &str,
        packages: &[String],
        with_rustup: impl FnOnce() -> Option<Self>,
    ) -> Result<Self> {
        let folder = root.join("target").join(format!("rust-{name}"));
        let bin = folder.join("bin");
        if !succeeds(Command::new(bin.join("cargo")).arg("--version")) {
            consent::ask(&[format!(
                "with rustup, or with micromamba into {}: Rust for {name}",
                folder.display()
            )])?;
            if let Some(toolchain) = with_rustup() {
                return Ok(toolchain);
            }
            let (rust, others) = packages.split_first().context("no package was given")?;
            let install = conda_forge(rust, &folder);
            run_command(install.context("rustup can't install it, and micromamba is missing")?.args(others))?;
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

fn rustup(arguments: &[&str]) -> bool {
    run_command(Command::new("rustup").args(arguments)).is_ok()
}
