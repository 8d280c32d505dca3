//! What runs the tests: cargo-nextest, with the settings of `.config/nextest.toml`, or else `cargo test`.

use std::path::{Path, PathBuf};
use std::process::Command;

use einmal_services::which;

use crate::command::cargo;

pub(crate) const NEXTEST: &str = "cargo-nextest";

/// The one on the path, or the one that `cargo xtask setup` installed.
pub(crate) fn nextest(root: &Path) -> Option<PathBuf> {
    let installed = root.join("target").join(NEXTEST).join("bin").join(NEXTEST);
    which(NEXTEST).or_else(|| installed.is_file().then_some(installed))
}

pub(super) enum Runner {
    Nextest(PathBuf),
    /// One test program after the other, though many of them mostly wait.
    Cargo,
}

impl Runner {
    pub(super) fn find(root: &Path) -> Self {
        let Some(program) = nextest(root) else {
            eprintln!("note: the tests end sooner with `cargo install {NEXTEST} --locked`");
            return Self::Cargo;
        };
        Self::Nextest(program)
    }

    /// Takes the arguments of `cargo test`. One failure does not hide the next.
    pub(super) fn command(&self, root: &Path) -> Command {
        match self {
            Self::Nextest(program) => {
                let mut nextest = crate::command::outside_xtask(program, root);
                // A filter can mean the tests of another part.
                nextest.args(["nextest", "run", "--no-fail-fast", "--no-tests=warn"]);
                nextest
            }
            Self::Cargo => {
                let mut cargo = cargo(root);
                cargo.args(["test", "--no-fail-fast"]).env("RUST_TEST_THREADS", "8");
                cargo
            }
        }
    }
}
