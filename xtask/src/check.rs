//! `cargo xtask check`: runs all static checks, such as formatting, lints, docs and dependency rules.

mod deny;
pub(crate) mod edge;
mod features;
mod fuzz;
mod graph;
mod layers;
mod length;
mod packages;
mod profiles;

use std::path::Path;
use std::process::Command;

use anyhow::{Result, bail};
use einmal_services::SkipAllowlist;

use crate::command::{capture, cargo, run as run_command, timed, without_c_builds};
use crate::test::{ALL_CLIENT_FEATURES, LONG_SUITE_FEATURES};
use crate::{api, bench};

/// The feature that starts services in Docker. No test builds it, because the machine may have no Docker.
pub(crate) const DOCKER_FEATURE: &str = "einmal-tests/docker";

pub(crate) type Step = (&'static str, fn(&Path) -> Result<()>);

#[derive(clap::Args, Default)]
pub(crate) struct Args {
    /// Run only the checks that compile nothing.
    #[arg(long)]
    quick: bool,
    /// Leave out the rarer builds: other features, the other workspaces and the HTML of the docs.
    #[arg(long, conflicts_with = "quick")]
    short: bool,
}

const QUICK_STEPS: &[Step] = &[
    ("format", format),
    ("format of the benchmarks", bench::format),
    ("format of the fuzz targets", fuzz::format),
    ("file length", length::run),
    ("the dependencies of core, the quickstart and `cargo test`", graph::run),
    ("the dependencies of the edge examples", edge::dependencies),
    ("core's layers", layers::run),
    ("the adapters' features", features::run),
    ("build profiles", profiles::run),
    ("the published packages", packages::run),
    ("licences, sources, advisories", deny::run),
];

const COMPILING_STEPS: &[Step] = &[
    ("lints", lints),
    ("docs, and their front pages", api_docs),
    ("the programs of the last release", api::programs::check),
    ("core, app, PostgreSQL and Redis without features", lints_without_features),
];

/// Each of these processes `core` once more, and most of them its dependencies too.
const RARER_BUILDS: &[Step] = &[
    ("the HTML of the docs", docs),
    ("core with only fjall", lints_with_only_fjall),
    ("the command with its default features", lints_of_default_command),
    ("lints of the benchmarks", bench::lints),
    ("lints of the fuzz targets", fuzz::lints),
];

pub(crate) fn run(root: &Path, args: &Args) -> Result<()> {
    let compiling = if args.quick { &[] } else { COMPILING_STEPS };
    let rarer = if args.quick || args.short { &[] } else { RARER_BUILDS };
    run_steps(root, QUICK_STEPS.iter().chain(compiling).chain(rarer))
}

/// Continues after a failed step, so that one failure does not hide the next.
pub(crate) fn run_steps<'a>(root: &Path, steps: impl IntoIterator<Item = &'a Step>) -> Result<()> {
    eprintln!("==> {}", summarize(root, steps)?);
    Ok(())
}

/// Runs the steps, and returns the last line of a run in which none failed.
fn summarize<'a>(root: &Path, steps: impl IntoIterator<Item = &'a Step>) -> Result<String> {
    let (mut failed, mut skipped) = (Vec::new(), Vec::new());
    for (name, step) in steps {
        match timed(name, || step(root)).map_err(anyhow::Error::downcast) {
            Ok(()) => {}
            Err(Ok(Skipped(check))) => skipped.push(check),
            Err(Err(error)) => {
                eprintln!("error: {name}: {error:#}");
                failed.push(*name);
            }
        }
    }
    if !failed.is_empty() {
        bail!("check failed: {}", failed.join("; "));
    }
    Ok(match skipped.is_empty() {
        true => "check passed".to_owned(),
        false => format!("INCOMPLETE: no check failed, but these did not run: {}", skipped.join(", ")),
    })
}

/// Ends a step whose check can't run and may be skipped.
#[derive(Debug)]
struct Skipped(&'static str);

impl std::fmt::Display for Skipped {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} was skipped", self.0)
    }
}

/// Ends the step of a check that can't run for the given `cause`. The run fails unless `allowlist` has its `name`.
pub(crate) fn skip(name: &'static str, cause: &anyhow::Error, allowlist: &SkipAllowlist) -> Result<()> {
    if !allowlist.names().iter().any(|allowed| allowed == name) {
        bail!("it can't run: {cause:#}. To continue without it, add `{name}` to EINMAL_ALLOW_SKIP");
    }
    eprintln!("warning: NOT CHECKED, because EINMAL_ALLOW_SKIP names `{name}`: {cause:#}");
    bail!(Skipped(name))
}

fn format(root: &Path) -> Result<()> {
    run_command(cargo(root).args(["fmt", "--all", "--check"]))
}

/// Lints the crates with no features, so without an embedded database or TLS. A plain build would not fail on
/// code that this leaves unused.
fn lints_without_features(root: &Path) -> Result<()> {
    let packages = ["einmal", "einmal-app", "einmal-postgres", "einmal-redis"].map(|name| ["-p", name]);
    let lints = ["--no-default-features", "--", "-D", "warnings"];
    run_command(cargo(root).arg("clippy").args(packages.as_flattened()).args(lints))
}

/// Lints `core` and its tests with fjall but without sled. The workspace's lints enable both.
fn lints_with_only_fjall(root: &Path) -> Result<()> {
    let fjall = ["clippy", "-p", "einmal", "--no-default-features", "--features", "fjall", "--all-targets"];
    run_command(cargo(root).args(fjall).args(["--", "-D", "warnings"]))
}

/// Lints the command as `cargo install` builds it. Its tests are omitted, because they enable the feature `sqs`.
fn lints_of_default_command(root: &Path) -> Result<()> {
    run_command(cargo(root).args(["clippy", "-p", "einmal-cli", "--bin", "einmal", "--", "-D", "warnings"]))
}

/// Lints the workspace with all client features. The docs use the same features, so they share the results.
fn lints(root: &Path) -> Result<()> {
    let all = [
        "clippy",
        "--workspace",
        "--all-targets",
        "--keep-going",
        "--features",
        ALL_CLIENT_FEATURES,
        "--features",
        DOCKER_FEATURE,
    ];
    let long = einmal_services::is_long_suite().then_some(LONG_SUITE_FEATURES);
    run_command(cargo(root).args(all).args(long).args(without_c_builds()?).args(["--", "-D", "warnings"]))
}

/// The arguments for `cargo doc`. The examples and the CLI are included so that the dependencies get the same
/// features as in the lints, and are not checked again.
/// Every binary is documented except `einmal`, whose pages would overwrite those of the library.
pub(crate) const DOC_ARGS: [&str; 8] = [
    "doc",
    "--no-deps",
    "--workspace",
    "--exclude=einmal-bench-smoke",
    "--lib",
    "--examples",
    "--bin=[!e]*",
    "--bin=einmal?*",
];

fn api_docs(root: &Path) -> Result<()> {
    api::check_docs(root, with_clippy_env(cargo(root))?)
}

fn docs(root: &Path) -> Result<()> {
    let features = ["--features", ALL_CLIENT_FEATURES, "--features", DOCKER_FEATURE];
    run_command(
        with_clippy_env(cargo(root))?
            .env("RUSTDOCFLAGS", "-D warnings")
            .args(DOC_ARGS)
            .args(without_c_builds()?)
            .args(features),
    )
}

/// Sets the variables that `cargo clippy -- -D warnings` sets, so that the workspace's crates are not checked again.
fn with_clippy_env(mut cargo: Command) -> Result<Command> {
    let sysroot = capture(Command::new("rustc").args(["--print", "sysroot"]))?;
    cargo.env("RUSTC_WORKSPACE_WRAPPER", Path::new(sysroot.trim()).join("bin/clippy-driver"));
    cargo.env("CLIPPY_ARGS", "-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__");
    Ok(cargo)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_that_cannot_run_fails_unless_it_is_named() {
        fn skip_with(list: &str) -> Result<()> {
            skip("macos", &anyhow::anyhow!("no rustup"), &SkipAllowlist::parse(list))
        }
        let error = skip_with("aarch64").unwrap_err().to_string();
        assert!(error.contains("no rustup") && error.contains("add `macos` to EINMAL_ALLOW_SKIP"), "{error}");

        let run = |step: fn(&Path) -> Result<()>| summarize(Path::new(""), &[("macOS", step)]);
        assert_eq!(run(|_| skip_with("aarch64")).unwrap_err().to_string(), "check failed: macOS");
        let summary = run(|_| skip_with("aarch64,macos")).unwrap();
        assert!(summary.starts_with("INCOMPLETE") && summary.ends_with("macos"), "{summary}");
        assert_eq!(run(|_| Ok(())).unwrap(), "check passed");
    }
}
