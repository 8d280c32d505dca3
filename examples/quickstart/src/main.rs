//! A self-contained demonstration: a worker consumes a Kafka topic with duplicates, and is killed while it works.
//!
//! The parent process runs librdkafka's mock cluster, and produces payment events with duplicates. It starts the
//! worker as a child process, kills it with SIGKILL, and restarts it. At the end it checks the result against two
//! independent records: the ledger rows, and a journal of every handler start. `worker.rs` has the handler and its
//! worker.

mod interrupt;
mod journal;
mod ledger;
mod parent;
mod plan;
mod report;
mod status;
mod work_dir;
mod worker;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use clap::builder::RangedU64ValueParser;

/// Consumes payments with duplicates, kills the worker while it works, and checks that each payment was booked once.
#[derive(Debug, Parser)]
struct Args {
    /// The number of messages to produce, including duplicates. About 145,000 fit into the built-in mock broker. The
    /// default is 2,000 for each start of the worker, and at least 6,000.
    #[arg(long, value_parser = RangedU64ValueParser::<usize>::new().range(1..=1_000_000))]
    messages: Option<usize>,
    /// The percentage of messages that are duplicates of an earlier message.
    #[arg(long, value_name = "PCT", default_value_t = 30, value_parser = clap::value_parser!(u8).range(0..=90))]
    duplicates: u8,
    /// How many times the worker is killed while it works.
    #[arg(long, default_value_t = 2)]
    kills: usize,
    /// The directory for the store and the journal, which must be empty or absent. The default is a temporary
    /// directory.
    #[arg(long, value_name = "DIR")]
    store: Option<PathBuf>,
    /// The random seed for the events and the positions of the duplicates.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Do not delete the store and the journal at the end.
    #[arg(long)]
    keep: bool,
    /// Print one JSON object on the last line instead of the table.
    #[arg(long)]
    json: bool,
    /// Run as the worker. Only the parent process passes this flag.
    #[arg(long, hide = true, value_name = "BROKERS")]
    worker: Option<String>,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let ended = match (&args.worker, &args.store) {
        (Some(brokers), Some(store)) => worker::run(brokers, store),
        _ => parent::run(&args),
    };
    match ended {
        Ok(code) => code,
        Err(error) if error.is::<interrupt::Interrupted>() => {
            eprintln!("quickstart: {error}");
            ExitCode::from(interrupt::EXIT_CODE)
        }
        Err(error) => {
            eprintln!("quickstart: {error:#}");
            ExitCode::FAILURE
        }
    }
}
