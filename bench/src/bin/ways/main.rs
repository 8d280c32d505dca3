//! Measures each way in through `Service::builder`, compared with the plainest hand-written program that also has each
//! effect once, and in the same order.
//!
//! Both sides insert one row for each new message, through an sqlx pool with a delay on every round trip. Each
//! measurement has new tables, a new queue and a new runtime. Its rate is that of the effects, from the first to the
//! last, so it leaves out the start-up. It fails unless every effect happens once, and hot keys keep their order. The
//! sides alternate, and are compared within each round. Each way's file describes its two sides.

mod effects;
mod hand_written;
mod input;
mod run;
mod table;
mod way;
mod with_einmal;

use std::num::{NonZeroU32, NonZeroUsize};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Parser, ValueEnum};
use tokio::runtime::Runtime;

use crate::input::Input;
use crate::run::{Run, Servers, Side};
use crate::table::{Rates, Row};
use crate::way::Way;

/// The name of every consumer, queue and destination that needs no unique name.
const NAME: &str = "payments";
/// The size of sqlx's default pool, and therefore the number of concurrent senders and hand-written tasks.
const CONCURRENCY: u32 = 10;

#[derive(Debug, Parser)]
#[command(about = "Measures each way in, compared with a hand-written program")]
struct Args {
    /// The ways in.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Way::value_variants().to_vec())]
    ways: Vec<Way>,
    /// The inputs.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Input::value_variants().to_vec())]
    inputs: Vec<Input>,
    /// The number of rounds over which medians and ranges are taken.
    #[arg(long, default_value = "3")]
    rounds: NonZeroUsize,
    /// The number of messages, rounded up to a multiple of ten. By default, a measurement takes a second or two.
    #[arg(long)]
    messages: Option<NonZeroU32>,
    /// The time limit of a measurement, and also of its preparation.
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    time_limit: u64,
    /// Add this delay to each round trip to a database.
    #[arg(long, value_name = "MICROSECONDS", default_value_t = 2000)]
    network_delay: u64,
    /// The directory for the databases. It must be on a real disk.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let servers = Servers::start(&args)?;
    let mut rows = Vec::new();
    for &way in &args.ways {
        rows.extend(args.inputs.iter().map(|&input| Row {
            way,
            input,
            rounds: Vec::new(),
            has_failed: false,
        }));
    }
    for round in 1..=args.rounds.get() {
        for row in rows.iter_mut().filter(|row| !row.has_failed) {
            let name = format!("round {round}, {}, {}", row.way.label(), row.input.label());
            match compare(&args, &servers, row, round) {
                Ok(rates) => {
                    eprintln!("{name}: {rates:.0?}");
                    row.rounds.push(rates);
                }
                Err(error) => {
                    eprintln!("{name} failed: {error:#}");
                    row.has_failed = true;
                }
            }
        }
    }
    println!(
        "{} µs added to each round trip, medians and ranges of {} rounds\n",
        args.network_delay, args.rounds
    );
    table::print(&rows);
    let failed = rows.iter().filter(|row| row.has_failed).count();
    ensure!(failed == 0, "{failed} of {} rows failed", rows.len());
    Ok(())
}

/// Measures both sides. They take turns at going first.
fn compare(args: &Args, servers: &Servers, row: &Row, round: usize) -> Result<Rates> {
    let rate = |side: Side| measure(args, servers, row, side).with_context(|| format!("{side:?}"));
    if round.is_multiple_of(2) {
        Ok(Rates { einmal: rate(Side::Einmal)?, hand_written: rate(Side::HandWritten)? })
    } else {
        Ok(Rates { hand_written: rate(Side::HandWritten)?, einmal: rate(Side::Einmal)? })
    }
}

/// Measures one side on its own runtime, so that none of its tasks outlives the measurement.
fn measure(args: &Args, servers: &Servers, &Row { way, input, .. }: &Row, side: Side) -> Result<f64> {
    let count = args.messages.map_or_else(|| way.messages(input), NonZeroU32::get);
    let time_limit = Duration::from_secs(args.time_limit);
    let rate = Box::pin(async {
        let run = Run::prepare(servers, side, input, count, time_limit).await?;
        way.measure(&run).await
    });
    let limited =
        async { tokio::time::timeout(2 * time_limit, rate).await.context("the time limit has passed")? };
    let runtime = Runtime::new()?;
    // The helpers for SQS panic if a request fails.
    let result = catch_unwind(AssertUnwindSafe(|| runtime.block_on(limited)));
    runtime.shutdown_timeout(Duration::from_secs(1));
    result.unwrap_or_else(|_| Err(anyhow!("the measurement panicked")))
}
