//! What the store on PostgreSQL takes: beside PostgreSQL's own `pgbench`, and while very many expired records are
//! purged.
//!
//! The server is one of the benchmark's own, on this machine and its disk, with the settings that are printed. So it
//! shares the cores with its clients, as these do.

mod beside;
mod driver;
mod pgbench;
mod purge;

use std::path::PathBuf;

use anyhow::Result;
use clap::{Parser, Subcommand};
use einmal_bench::machine::Machine;

/// Measures the store on PostgreSQL.
#[derive(Debug, Parser)]
struct Args {
    #[command(subcommand)]
    task: Option<Task>,
    /// Where the server lies. It must be on a disk: on a RAM disk a sync means nothing.
    #[arg(long, global = true, default_value_os_t = einmal_bench::scratch())]
    dir: PathBuf,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Messages and repeats a second, beside the same by hand in `pgbench`; the default.
    Beside(beside::Args),
    /// How long a claim takes while very many expired records are purged, and when none are.
    Purge(purge::Args),
}

#[tokio::main(flavor = "multi_thread")]
async fn main() -> Result<()> {
    let args = Args::parse();
    std::fs::create_dir_all(&args.dir)?;
    println!("`postgres {}`\n", std::env::args().skip(1).collect::<Vec<_>>().join(" "));
    println!("{}.\n", Machine::look(&args.dir)?.text());
    match args.task {
        None => beside::run(&beside::Args::default(), &args.dir).await,
        Some(Task::Beside(task)) => beside::run(&task, &args.dir).await,
        Some(Task::Purge(task)) => purge::run(&task, &args.dir).await,
    }
}
