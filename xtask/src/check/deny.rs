//! Runs cargo-deny with the policy in `deny.toml`.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Result, bail};
use einmal_services::SkipAllowlist;

use crate::command::{cargo, run as run_command};

pub(super) fn run(root: &Path) -> Result<()> {
    if !is_installed(root) {
        bail!("cargo-deny is not installed; install it with `cargo install cargo-deny --locked`");
    }
    run_command(cargo(root).args(["deny", "--locked", "check", "bans", "licenses", "sources"]))?;

    // The advisory database is a git repository, which is not reachable from every network. Fetching it in a separate
    // step distinguishes an unreachable database from an advisory that applies.
    let fetched = run_command(cargo(root).env("GIT_TERMINAL_PROMPT", "0").args(["deny", "fetch", "db"]));
    if let Err(error) = fetched {
        if einmal_services::is_long_suite() {
            return super::skip("advisories", &error, &SkipAllowlist::from_env());
        }
        eprintln!("warning: {error:#}");
        eprintln!("warning: ADVISORIES WERE NOT CHECKED: the advisory database could not be fetched");
        bail!(super::Skipped("advisories"));
    }
    run_command(cargo(root).args(["deny", "--locked", "check", "advisories"]))
}

fn is_installed(root: &Path) -> bool {
    cargo(root)
        .args(["deny", "--version"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}
