//! Selects the test runner: cargo-nextest with the settings in `.config/nextest.toml`, or else `cargo test`.

use std::path::{Path, PathBuf};
use std::process::Command;

use einmal_services::which;

use crate::command::cargo;

pub(crate) const NEXTEST: &str = "cargo-nextest";

/// Returns the cargo-nextest on the `PATH`, or else the one that `cargo xtask setup` installed.
pub(crate) fn nextest(root: &Path) -> Option<PathBuf> {
    let installed = root.join("target").join(NEXTEST).join("bin").join(NEXTEST);
    which(NEXTEST).or_else(|| installed.is_file().then_some(installed))
}

pub(super) enum Runner {
    Nextest(PathBuf),
    /// `cargo test` is slower, because it runs one test binary at a time although many of them mostly wait.
    Cargo,
}

impl Runner {
    pub(super) fn find(root: &Path) -> Self {
        let Some(program) = nextest(root) else {
            eprintln!("note: the tests run faster after `cargo install {NEXTEST} --locked`");
            return Self::Cargo;
        };
        Self::Nextest(program)
    }

    /// Returns a command that takes the arguments of `cargo test`, and continues after a failed test.
    pub(super) fn command(&self, root: &Path) -> Command {
        match self {
            Self::Nextest(program) => {
                let mut nextest = crate::command::outside_xtask(program, root);
                // Finding no tests is not an error, because a filter may match only the tests of another step.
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
