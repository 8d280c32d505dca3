//! Tasks of the workspace: `cargo xtask --help` lists them.

mod api;
mod bench;
mod chaos;
mod check;
mod ci;
mod command;
mod consent;
mod services;
mod setup;
mod simulate;
mod test;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};

/// Tasks of the Einmal workspace.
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
    /// Run every test of the workspace, then the doc tests.
    Test(test::Args),
    /// Install everything that the tests need. `test` starts with this.
    Setup,
    /// Everything but tests: format, lints, docs, dependencies, file length, build profiles, the public API.
    Check,
    /// `check`, then `test`.
    Ci,
    /// Check that the public API still has everything that the releases had.
    Api(api::Args),
    /// Run the seeded simulation of workers and relays under overlapping faults.
    Simulate(simulate::Args),
    /// Faults at random against a worker, and a count at the end.
    #[command(subcommand)]
    Chaos(chaos::Task),
    /// Measure.
    #[command(subcommand)]
    Bench(bench::Task),
    /// The brokers and databases that tests talk to: find or start them, ask them, stop them.
    #[command(subcommand)]
    Services(services::Task),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if cli.yes {
        consent::assume();
    }
    match run(&cli.task) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Not `Result` from main: a backtrace would bury the one line that matters.
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: &Task) -> Result<()> {
    // The folder of xtask is one below the root, wherever it was called from.
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("xtask has no parent folder")?;
    match task {
        Task::Test(args) => test::run(root, args),
        Task::Setup => setup::run(root, None),
        Task::Api(args) => api::run(root, args),
        Task::Simulate(args) => simulate::run(root, args),
        Task::Check => check::run(root),
        Task::Ci => ci::run(root),
        Task::Chaos(task) => chaos::run(root, task),
        Task::Bench(task) => bench::run(root, task),
        Task::Services(task) => services::run(root, task),
    }
}
