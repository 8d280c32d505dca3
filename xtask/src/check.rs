//! `cargo xtask check`: all that can be known without running a test.

mod deny;
mod edge;
mod features;
mod graph;
mod layers;
mod length;
mod profiles;
mod rust_version;

use std::path::Path;
use std::process::Command;

use anyhow::{Result, bail};

use crate::command::{capture, cargo, run as run_command, timed};
use crate::test::SECURE;
use crate::{api, bench};

/// No test builds it: there may be no Docker here.
pub(crate) const DOCKER: &str = "einmal-services/docker";

type Step = (&'static str, fn(&Path) -> Result<()>);

/// Quick ones first. They all run: one failure must not hide the next.
const STEPS: &[Step] = &[
    ("format", format),
    ("format of the benchmarks", bench::format),
    ("file length", length::run),
    ("core's dependency graph", graph::run),
    ("core's layers", layers::run),
    ("the adapters' features", features::run),
    ("build profiles", profiles::run),
    ("rust-version", rust_version::run),
    ("licences, sources, advisories", deny::run),
    ("core, PostgreSQL and Redis without features", lints_without_features),
    ("core with fjall alone", lints_with_only_fjall),
    ("lints", lints),
    ("lints of the benchmarks", bench::lints),
    ("the edge, for aarch64", edge::run),
    ("the API of the releases", released_api),
    ("docs", docs),
];

pub(crate) fn run(root: &Path) -> Result<()> {
    let mut failed = Vec::new();
    for (name, step) in STEPS {
        if let Err(error) = timed(name, || step(root)) {
            eprintln!("error: {name}: {error:#}");
            failed.push(*name);
        }
    }
    if !failed.is_empty() {
        bail!("check failed: {}", failed.join("; "));
    }
    eprintln!("==> check passed");
    Ok(())
}

fn format(root: &Path) -> Result<()> {
    run_command(cargo(root).args(["fmt", "--all", "--check"]))
}

/// Without a database or TLS nothing may be left unused, so lints and not the build alone.
fn lints_without_features(root: &Path) -> Result<()> {
    let arguments =
        ["clippy", "-p", "einmal", "-p", "einmal-postgres", "-p", "einmal-redis", "--no-default-features"];
    run_command(cargo(root).args(arguments).args(["--", "-D", "warnings"]))
}

/// The same with one database and not the other, its tests included. The workspace's lints have both.
fn lints_with_only_fjall(root: &Path) -> Result<()> {
    let fjall = ["clippy", "-p", "einmal", "--no-default-features", "--features", "fjall", "--all-targets"];
    run_command(cargo(root).args(fjall).args(["--", "-D", "warnings"]))
}

/// With all that the clients can be given. So are the docs and the tests in CI: they share one build of librdkafka.
fn lints(root: &Path) -> Result<()> {
    let all = ["clippy", "--workspace", "--all-targets", "--features", SECURE, "--features", DOCKER];
    run_command(cargo(root).args(all).args(["--", "-D", "warnings"]))
}

/// With the examples and the command, the dependencies have the features that they had in the lints, and are not checked again.
pub(crate) const DOC: [&str; 6] =
    ["doc", "--no-deps", "--workspace", "--exclude=einmal-bench-smoke", "--lib", "--examples"];

fn released_api(root: &Path) -> Result<()> {
    api::check(root, as_linted(cargo(root))?)
}

fn docs(root: &Path) -> Result<()> {
    let features = ["--features", SECURE, "--features", DOCKER];
    // Every program but `einmal`, whose pages would replace the library's.
    let programs = ["--bin=[!e]*", "--bin=einmal?*"];
    run_command(
        as_linted(cargo(root))?.env("RUSTDOCFLAGS", "-D warnings").args(DOC).args(features).args(programs),
    )
}

/// Tells cargo what `cargo clippy -- -D warnings` does, so that our own crates are not checked again either.
fn as_linted(mut cargo: Command) -> Result<Command> {
    let sysroot = capture(Command::new("rustc").args(["--print", "sysroot"]))?;
    cargo.env("RUSTC_WORKSPACE_WRAPPER", Path::new(sysroot.trim()).join("bin/clippy-driver"));
    cargo.env("CLIPPY_ARGS", "-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__");
    Ok(cargo)
}
