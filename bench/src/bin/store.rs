//! Measures the embedded stores, sled and fjall, through an unordered worker with an in-memory source.
//!
//! Each measurement opens a new store with its default durability, `Fsync`. The worker first receives new IDs, and
//! then the same IDs again as duplicates. IDs are UUID-like, payloads have 64 bytes, and the handler does nothing.
//! The stores alternate within each round.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use bytes::Bytes;
use clap::Parser;
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};
use einmal::store::fjall::Fjall;
use einmal::store::sled::Sled;
use einmal::worker::{Ack, Assignment, Incoming, Lanes, Limits, Summary, Worker, WorkerConfig};
use einmal::{
    Context, DedupStore, Delivery, Failure, IdSource, Idempotent, Identify, Position, Scope, Settings,
};
use einmal_bench::process::cpu_seconds;
use einmal_bench::tracker::ID_HEADER;
use einmal_bench::{format_spread, micros_per_message, now, rate};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

#[derive(Debug, Parser)]
#[command(about = "Measures the throughput and CPU cost of a worker on sled and on fjall")]
struct Args {
    /// The number of distinct IDs.
    #[arg(long, default_value_t = 200_000)]
    messages: u64,
    /// The maximum number of messages in flight.
    #[arg(long, default_value_t = 1024)]
    in_flight: usize,
    /// The number of rounds over which medians and ranges are taken.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// The directory for the stores. It must be on a real disk, because an fsync on a RAM disk costs nothing.
    #[arg(long, default_value_os_t = einmal_bench::scratch_dir())]
    dir: PathBuf,
}

/// The labels of the figures that [`measure`] returns.
const ROWS: [&str; 3] = ["new messages per second", "µs of CPU per new message", "duplicates per second"];

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    std::fs::create_dir_all(&args.dir)?;
    let (mut sled, mut fjall) = (Vec::new(), Vec::new());
    for round in 1..=args.rounds {
        eprintln!("round {round} of {}", args.rounds);
        sled.push(measure::<Sled>(&args).await?);
        fjall.push(measure::<Fjall>(&args).await?);
    }
    println!("| median [lowest to highest] | sled | fjall |\n|---|---|---|");
    for (index, label) in ROWS.into_iter().enumerate() {
        let column = |rounds: &[[f64; 3]]| {
            format_spread(rounds.iter().filter_map(|round| round.get(index).copied()), 0)
        };
        println!("| {label} | {} | {} |", column(&sled), column(&fjall));
    }
    Ok(())
}

async fn measure<E: Engine>(args: &Args) -> Result<[f64; 3]> {
    let (dir, count, keys) =
        (tempfile::tempdir_in(&args.dir)?, args.messages, usize::try_from(args.messages)?);
    let config = EmbeddedConfig::builder(dir.path().join("store")).max_keys(keys).max_keys_per_scope(keys);
    let store = EmbeddedStore::<E>::open(config.build()?).await?;

    let (began, cpu_before) = (now(), cpu_seconds());
    let summary = consume(store.clone(), args).await?;
    let (new_rate, cpu) = (rate(count, began.elapsed().as_secs_f64()), cpu_seconds() - cpu_before);
    ensure!(summary.ran_ok == count, "not every new message was handled: {summary:?}");

    let began = now();
    let summary = consume(store.clone(), args).await?;
    let duplicate_rate = rate(count, began.elapsed().as_secs_f64());
    ensure!(summary.duplicate == count, "not every duplicate was recognised: {summary:?}");

    store.close().await?;
    Ok([new_rate, micros_per_message(count, cpu), duplicate_rate])
}

struct NoAck;

impl Ack for NoAck {
    fn settle(self) {}
}

/// Runs a new worker until it has settled all messages. Every call delivers the same IDs.
async fn consume(store: impl DedupStore, args: &Args) -> Result<Summary> {
    let (count, (sender, source)) = (args.messages, mpsc::channel(4096));
    tokio::spawn(async move {
        for number in 0..count {
            // The multiplication scatters the IDs over the key space, like random UUIDs.
            let id = format!("{:016x}{number:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            let delivery = Delivery::new(Position::in_queue("bench"), Some(Bytes::from_static(&[7; 64])))
                .with_headers(vec![(ID_HEADER.into(), Some(id.into()))]);
            let _ = sender.send(Incoming { delivery, assignment: Assignment::default(), ack: NoAck }).await;
        }
    });
    let settings = Settings::new(Scope::new("bench")?).identify(Identify::new([IdSource::header(ID_HEADER)]));
    let idempotent = Idempotent::new(store, |_: Context| async { Ok::<_, Failure>(()) }, settings)?;
    let limits = Limits { deliveries: args.in_flight, ..Limits::default() };
    let worker =
        Worker::new(&idempotent, WorkerConfig { lanes: Lanes::None, limits, ..WorkerConfig::default() })?;
    Ok(worker.run(source, CancellationToken::new()).await?)
}
