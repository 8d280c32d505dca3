//! `cargo xtask api`: checks the docs of the public API, and that the last release's programs still compile.

mod front_page;
mod listings;
pub(crate) mod programs;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use serde::Deserialize;

use crate::check::{DOC_ARGS, DOCKER_FEATURE};
use crate::command::{capture, cargo, run as run_command, without_c_builds};
use crate::test::ALL_CLIENT_FEATURES;

/// The maximum number of names on a crate's front page, including its modules and the short paths that the manual
/// imports.
const FRONT_PAGE_LIMITS: [(&str, usize); 2] = [("einmal", 59), ("einmal_app", 84)];
const RUSTDOC_FLAGS: &str = "-Zunstable-options --output-format=json --document-hidden-items -Dwarnings";

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
    target_directory: PathBuf,
}

#[derive(Deserialize)]
struct Package {
    targets: Vec<Target>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
    src_path: PathBuf,
}

impl Metadata {
    fn read(workspace: &Path) -> Result<Self> {
        let json = capture(cargo(workspace).args(["metadata", "--no-deps", "--format-version=1"]))?;
        Ok(serde_json::from_str(&json)?)
    }
}

pub(crate) fn run(root: &Path) -> Result<()> {
    check_docs(root, cargo(root))?;
    programs::check(root)
}

/// Fails on a warning in any crate's docs, and on a front page that has grown past its limit.
pub(crate) fn check_docs(root: &Path, mut cargo: Command) -> Result<()> {
    // These are the features of the lints, so that the dependencies are checked only once.
    cargo.args(DOC_ARGS).args(["--features", ALL_CLIENT_FEATURES, "--features", DOCKER_FEATURE]);
    cargo.args(without_c_builds()?).env("RUSTDOC", root.join("xtask/rustdoc-json.sh"));
    run_command(cargo.env("RUSTDOCFLAGS", RUSTDOC_FLAGS))?;

    let json_dir = Metadata::read(root)?.target_directory.join("doc");
    for (name, limit) in FRONT_PAGE_LIMITS {
        front_page::check(&json_dir.join(format!("{name}.json")), limit)?;
    }
    Ok(())
}
