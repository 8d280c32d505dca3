//! Measures a service on Kafka as users run it, and compares it with other settings and with hand-written loops.
//!
//! The table `loops` uses sqlx and new messages. In the other tables, three of ten messages are duplicates: two follow
//! their original closely, and one comes much later. Each subject reads a whole topic in a new process, with a new
//! consumer group and a new store. The subjects alternate. Time, CPU and round trips are measured from the first message
//! until all are settled. The benchmark fails unless every ID is booked exactly once, and Einmal has run each key in
//! order.

mod chart;
mod consumer;
mod counters;
mod hand_sqlx;
mod hand_written;
mod idle;
mod payment;
mod rig;
mod run;
mod subject;
mod table;
mod with_einmal;

use std::collections::HashSet;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;

use crate::rig::Rig;
use crate::run::Run;
use crate::subject::{Subject, Work};
use crate::table::Table;

const PARTITIONS: i32 = 6;
/// The scope is part of every stored key, so its length affects the server's work.
const SCOPE: &str = "a-consumer-group-of-usual-length";
const BOOK: &str = "INSERT INTO public.booked VALUES ($1, $2)";
const BOOK_MANY: &str = "INSERT INTO public.booked SELECT * FROM unnest($1::text[], $2::int8[])";
const BOOK_IN_MYSQL: &str = "INSERT INTO booked VALUES (?, ?)";
const CALL_TIME: Duration = Duration::from_millis(20);

#[derive(Debug, Parser)]
#[command(about = "Measures a service on Kafka, compared with other settings and with hand-written loops")]
struct Args {
    /// The tables (loops, readme, order, cost, modes), or rows such as sqlx/shared/key/30:hand-sqlx/shared/partition/30.
    #[arg(default_value = "loops")]
    tables: Vec<String>,
    /// The number of messages for the fastest subjects, including duplicates. Slower ones get a fraction.
    #[arg(long, default_value_t = 200_000)]
    messages: u64,
    /// The number of rounds over which medians and ranges are taken.
    #[arg(long, default_value = "3")]
    rounds: NonZeroUsize,
    /// Also measure Einmal with this copy of an earlier `target/release/service`, in the same rounds.
    #[arg(long, value_name = "PROGRAM")]
    against: Option<PathBuf>,
    /// Draw the table `loops` into docs/images/speed.svg.
    #[arg(long)]
    chart: bool,
    /// Add this delay to each round trip to a database. With 0, there is no proxy, and round trips are not counted.
    #[arg(long, value_name = "MICROSECONDS", default_value_t = 2000)]
    network_delay: u64,
    /// Delay each fsync of PostgreSQL, as on a cloud disk. Without a value, the delay is 1,000 microseconds.
    #[arg(long, value_name = "MICROSECONDS", default_value_t = 0, num_args = 0..=1, default_missing_value = "1000")]
    sync_delay: u32,
    /// Instead of the tables, measure for this long what 3 and 30 consumers without traffic cost PostgreSQL.
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "30")]
    idle: Option<u64>,
    /// Count allocations. This slows down the worker, so take the timings from another run.
    #[arg(long)]
    allocations: bool,
    /// The directory for the stores. It must be on a real disk.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
    #[arg(long, hide = true)]
    child: Option<String>,
}

fn main() -> Result<()> {
    let args = Args::parse();
    if let Some(run) = &args.child {
        let usage = tokio::runtime::Runtime::new()?.block_on(serde_json::from_str::<Run>(run)?.execute())?;
        println!("{}", serde_json::to_string(&usage)?);
        return Ok(());
    }
    if let Some(seconds) = args.idle {
        let period = Duration::from_secs(seconds);
        return tokio::runtime::Runtime::new()?.block_on(Box::pin(idle::run(&args.dir, period)));
    }
    ensure!(
        args.allocations == cfg!(feature = "allocations"),
        "use --allocations and the cargo feature `allocations` together, as `cargo xtask bench service` does"
    );
    let (rows, mut seen) =
        (Vec::from_iter(args.tables.iter().flat_map(|name| subject::rows(name))), HashSet::new());
    let names = rows.iter().flatten().filter(|name| seen.insert(*name));
    let subjects = names.map(|name| Ok((name, Subject::parse(name)?))).collect::<Result<Vec<_>>>()?;

    let mut rig = Rig::start(&args, subjects.iter().any(|(_, subject)| subject.work == Work::Step))?;
    let (mut table, mut earlier) = (Table::default(), Table::default());
    for round in 1..=args.rounds.get() {
        for &(name, subject) in &subjects {
            let mut measurement = rig.measure(&std::env::current_exe()?, name).context(name.clone())?;
            eprintln!("round {round}, {name}: {measurement:.1?}");
            table.push(name, measurement);
            if let Some(program) = args.against.as_ref().filter(|_| subject.is_einmal()) {
                measurement = rig.measure(program, name).with_context(|| format!("{name} of --against"))?;
                eprintln!("round {round}, {name} of --against: {measurement:.1?}");
            }
            earlier.push(name, measurement);
        }
    }
    println!(
        "Up to {} messages, {} µs added to each round trip and {} µs to each fsync, medians and ranges of {} rounds\n",
        args.messages, args.network_delay, args.sync_delay, args.rounds
    );
    table.print(&rows);
    if let Some(program) = &args.against {
        println!("\nWith {}:\n", program.display());
        earlier.print(&rows);
        table.print_change_from(&earlier);
    }
    if args.chart {
        std::fs::write(
            concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/images/speed.svg"),
            chart::svg(&table, args.network_delay)?,
        )?;
    }
    Ok(())
}
