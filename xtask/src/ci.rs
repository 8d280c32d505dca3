//! `cargo xtask ci`: runs the checks and tests that every change must pass.

use std::path::Path;

use anyhow::Result;

use crate::{check, test};

pub(crate) fn run(root: &Path) -> Result<()> {
    check::run(root, &check::Args::default())?;
    test::run(root, &test::Args::default())
}
