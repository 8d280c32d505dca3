//! Development tasks for the workspace. `cargo xtask --help` lists them.

mod api;
mod bench;
mod chaos;
mod check;
mod ci;
mod command;
mod consent;
mod platforms;
mod services;
mod setup;
mod simulate;
mod test;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};

/// Development tasks for the Einmal workspace.
#[derive(Parser)]
#[command(bin_name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    task: Task,
    /// Install what is missing without asking first. That is the default for root and in CI.
    #[arg(long, short, global = true)]
    yes: bool,
}

#[derive(Subcommand)]
enum Task {
    /// Run every test of the workspace, on real servers, then the doc tests.
    Test(test::Args),
    /// Install everything that the tests need. `test` does this first.
    Setup,
    /// Run the static checks: format, lints, docs, dependencies, layers, licences, file length, build profiles, the
    /// published packages and the public API.
    Check(check::Args),
    /// Run the gateway for aarch64 under qemu, and type-check for macOS.
    Platforms,
    /// Run `check`, then `test`.
    Ci,
    /// Check the docs of the API, and that the last release's examples and listings still compile.
    Api,
    /// Run the seeded simulation of workers and relays under overlapping faults.
    Simulate(simulate::Args),
    /// Run workers under random faults, then check that nothing was lost or duplicated.
    #[command(subcommand)]
    Chaos(chaos::Task),
    /// Run a benchmark.
    #[command(subcommand)]
    Bench(bench::Task),
    /// Start, inspect or stop the brokers and databases that the tests use.
    #[command(subcommand)]
    Services(services::Task),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if cli.yes {
        consent::assume_yes();
    }
    match run(&cli.task) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Returning the error from `main` could print a backtrace, which would hide the message.
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: &Task) -> Result<()> {
    // Find the workspace root from xtask's own directory, so that the working directory does not matter.
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("xtask has no parent folder")?;
    match task {
        Task::Test(args) => test::run(root, args),
        Task::Setup => setup::run(root, None, einmal_services::is_long_suite()),
        Task::Api => api::run(root),
        Task::Simulate(args) => simulate::run(root, args),
        Task::Check(args) => check::run(root, args),
        Task::Platforms => platforms::run(root),
        Task::Ci => ci::run(root),
        Task::Chaos(task) => chaos::run(root, task),
        Task::Bench(task) => bench::run(root, task),
        Task::Services(task) => services::run(root, task),
    }
}
