//! Checks the fuzz targets, which are a separate workspace in `fuzz`. This needs no cargo-fuzz, and runs no target.

use std::path::Path;

use anyhow::Result;

use crate::command::{cargo, run as run_command};

pub(super) fn format(root: &Path) -> Result<()> {
    run_command(cargo(&root.join("fuzz")).args(["fmt", "--", "--check"]))
}

pub(super) fn lints(root: &Path) -> Result<()> {
    run_command(cargo(&root.join("fuzz")).args(["clippy", "--locked", "--", "-D", "warnings"]))
}
