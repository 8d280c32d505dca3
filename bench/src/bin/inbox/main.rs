//! Compares Einmal's inbox modes with a minimal prototype and with hand-written loops. Each writes one PostgreSQL row
//! per Kafka message.
//!
//! Three of ten messages are duplicates: two follow their original closely, and one comes much later. Each cell of the
//! table reads the whole topic with a new consumer group, into new tables. The cells alternate. Time and CPU are
//! measured from the first message until all messages are settled. The benchmark fails unless every ID is booked
//! exactly once, and if a single-write mode falls back to ordinary claims.

mod cell;
mod consumer;
mod counters;
mod hand_written;
mod prototype;
mod run;
mod table;
mod with_einmal;

use std::num::NonZeroU64;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use einmal::worker::{DurableRetries, Lanes};
use einmal_bench::kafka;
use einmal_bench::postgres::Server;
use einmal_services::Service;

use crate::cell::{Cell, Filter};
use crate::counters::SingleWrites;
use crate::run::Run;
use crate::table::Table;

const PARTITIONS: i32 = 6;
/// The number of record keys with `--lanes key`.
const KEYS: u64 = 100 * PARTITIONS as u64;
/// The scope is part of every stored key, so its length affects the bytes per ID.
const SCOPE: &str = "a-consumer-group-of-usual-length";
const BOOK: &str = "INSERT INTO public.booked VALUES ($1, $2)";
const BOOK_MANY: &str = "INSERT INTO public.booked SELECT * FROM unnest($1::text[], $2::bytea[])";

#[derive(Debug, Parser)]
#[command(about = "Measures the inbox on PostgreSQL, compared with a prototype and hand-written loops")]
struct Args {
    /// The number of messages in the topic, including duplicates.
    #[arg(long, default_value_t = 200_000)]
    messages: u64,
    /// The number of rounds over which medians and ranges are taken.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Measure only these rows (single, deferred, shared, batch) and columns (claim-first, single-write, prototype,
    /// hand). For example, `batch,single-write,prototype` selects two cells.
    #[arg(long, value_delimiter = ',', value_parser = Filter::parse)]
    only: Vec<Filter>,
    /// The lanes of Einmal's worker: partition, key or none. The other loops always have one lane per partition.
    #[arg(long, default_value = "partition", value_parser = parse_lanes)]
    lanes: Lanes,
    /// Turn on durable retries in Einmal's worker, as `Service::builder` does.
    #[arg(long)]
    durable_retries: bool,
    /// Delay each fsync of the server, as on a cloud disk. Without a value, the delay is 1,000 microseconds.
    #[arg(long, value_name = "MICROSECONDS", default_value_t = 0, num_args = 0..=1, default_missing_value = "1000")]
    sync_delay: u32,
    /// Count allocations. This slows down the worker, so take the timings from another run.
    #[arg(long)]
    allocations: bool,
    /// The directory for the server's data. It must be on a real disk.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
}

fn parse_lanes(name: &str) -> Result<Lanes, &'static str> {
    match name {
        "partition" => Ok(Lanes::Partition),
        "key" => Ok(Lanes::Key),
        "none" => Ok(Lanes::None),
        _ => Err("use partition, key or none"),
    }
}

/// Maps the number of a duplicate to that of its original, and any other number to itself.
fn original(number: u64) -> u64 {
    match number % 10 {
        3 => number - 1,
        6 => number - 5,
        9 => original(number / 2),
        _ => number,
    }
}

fn main() -> Result<()> {
    let args = Args::parse();
    let cells = cell::select(&args.only);
    ensure!(args.rounds > 0 && !cells.is_empty(), "there is nothing to measure: check --rounds and --only");
    ensure!(
        args.allocations == cfg!(feature = "allocations"),
        "use --allocations and the cargo feature `allocations` together, as `cargo xtask bench inbox` does"
    );
    let single_writes = SingleWrites::install()?;
    let brokers =
        Service::Kafka.address().context("no Kafka broker is set: run `cargo xtask bench inbox`")?;
    let server = Server::start_with_sync_delay(&args.dir, args.sync_delay)?;
    let spec = kafka::TopicSpec {
        messages: args.messages,
        size: 100,
        partitions: PARTITIONS,
        compression: "none",
        keys: NonZeroU64::new(KEYS).filter(|_| args.lanes == Lanes::Key),
        original,
    };
    let topic = kafka::create_topic(&spec, &brokers)?;
    let run = Run {
        server: &server,
        brokers: &brokers,
        topic: &topic,
        messages: args.messages,
        lanes: args.lanes,
        retries: args.durable_retries.then(DurableRetries::default),
        single_writes,
    };
    let result = tokio::runtime::Runtime::new()?.block_on(compare(&args, &run, &cells));
    result.and(kafka::delete_topic(&brokers, &topic))
}

/// Runs all rounds, and prints the tables.
async fn compare(args: &Args, run: &Run<'_>, cells: &[Cell]) -> Result<()> {
    let Args { messages, rounds, lanes, .. } = *args;
    let mut table = Table::default();
    for round in 1..=rounds {
        for &cell in cells {
            let measurement = run.measure_cell(cell).await.context(cell)?;
            eprintln!("round {round}, {cell}: {measurement:.1?}");
            table.push(cell, measurement);
        }
    }
    println!("{}", run.server.describe().await?);
    println!("{messages} messages, `Lanes::{lanes:?}`, medians and ranges of {rounds} rounds\n");
    if args.allocations {
        println!("Counting allocations has slowed down this run.\n");
    }
    table.print_rates();
    println!();
    table.print_costs(cells);
    Ok(())
}
