//! Runs a whole service for a long time, with duplicates, failures and an outbox, and checks that nothing leaks.
//!
//! The service is the README's, with a short retention and without a broker. The run fails unless every effect
//! happened once, and memory, disk, file descriptors and stored IDs are level.

mod payments;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, ValueEnum, value_parser};
use einmal::operator::{Filter, Operator};
use einmal::store::embedded::{EmbeddedStore, Engine};
use einmal_app::{CancellationToken, Consumer, DedupStore, Policy, Service, handler, store};
use einmal_bench::level::Peaks;
use einmal_bench::{now, process, scratch_dir};

use crate::payments::{Payments, Receipts};

#[derive(Debug, Parser)]
#[command(about = "Checks that a whole service stays level, with duplicates, failures and an outbox")]
struct Args {
    /// The length of the run.
    #[arg(long, default_value_t = 30.0)]
    minutes: f64,
    /// The new messages per second. Duplicates add 30%.
    #[arg(long, default_value_t = 500, value_parser = value_parser!(u32).range(1..))]
    rate: u32,
    /// The retention in seconds.
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u64).range(30..))]
    retention: u64,
    /// Checks only the effects, for a run that is too short to level off.
    #[arg(long)]
    effects_only: bool,
    /// The directory below which the store is created.
    #[arg(long, default_value_os_t = scratch_dir())]
    dir: PathBuf,
    /// The store.
    #[arg(default_value = "sled")]
    store: Kind,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Kind {
    Sled,
    Fjall,
}

/// The name of each figure, and the amount by which it may rise in any case.
const FIGURES: [(&str, u64); 4] =
    [("memory, KiB", 2048), ("disk, KiB", 2048), ("file descriptors", 4), ("stored IDs", 100)];
/// How long the service may take to finish after the last message was due.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    let seconds = Duration::try_from_secs_f64(args.minutes * 60.0).context("--minutes")?.as_secs().max(1);
    ensure!(
        args.effects_only || seconds / 6 >= args.retention,
        "a run needs six retentions to show that it is level: raise --minutes, or pass --effects-only"
    );
    std::fs::create_dir_all(&args.dir).with_context(|| args.dir.display().to_string())?;
    let dir = tempfile::tempdir_in(&args.dir)?;
    match args.store {
        Kind::Sled => soak(store::sled(dir.path()).await?, dir.path(), seconds, &args).await,
        Kind::Fjall => soak(store::fjall(dir.path()).await?, dir.path(), seconds, &args).await,
    }
}

async fn soak<E: Engine>(store: EmbeddedStore<E>, dir: &Path, seconds: u64, args: &Args) -> Result<()> {
    let count = u32::try_from(seconds.saturating_mul(args.rate.into())).context("the run is too long")?;
    let (receipts, shutdown) = (Receipts::new(count), CancellationToken::new());
    let consumer = Consumer::from_source(Payments::new(count, args.rate), "ledger")
        .id_at("/id")
        .policy(Policy::builder().retention(Duration::from_secs(args.retention)).build()?);
    // Nothing scrapes the metrics, which is the worst case for their memory.
    let service = Service::builder(store.clone())
        .consume(consumer, handler(payments::book))
        .destination("receipts", receipts.clone())
        .serve_ops("127.0.0.1:0");
    let mut service = tokio::spawn(service.run_until(shutdown.clone().cancelled_owned()));
    let observe = async {
        let series = sample(&store, dir, seconds, &receipts).await?;
        let level = if args.effects_only { Ok(()) } else { check_level(&series) };
        check_effects(&store, count, &receipts).await.and(level)
    };
    let verdict = tokio::select! {
        ended = &mut service => bail!("the service ended early: {ended:?}"),
        verdict = observe => verdict,
    };
    shutdown.cancel();
    verdict.and(service.await?)
}

/// Returns a series for each of [`FIGURES`], with one sample per second.
async fn sample(
    store: &impl DedupStore,
    dir: &Path,
    seconds: u64,
    receipts: &Receipts,
) -> Result<[Vec<u64>; 4]> {
    let (began, mut all) = (now(), <[Vec<u64>; 4]>::default());
    println!("| s | receipts | {} |\n{}|", FIGURES.map(|(name, _)| name).join(" | "), "|---:".repeat(6));
    for second in 1..=seconds {
        tokio::time::sleep_until((began + Duration::from_secs(second)).into()).await;
        let stored = store.stats().await?.keys;
        let figures = [
            process::resident_kib(),
            Some(process::disk_bytes(dir) >> 10),
            process::open_files(),
            Some(stored),
        ];
        all.iter_mut().zip(figures).for_each(|(series, figure)| series.extend(figure));
        if second % seconds.div_ceil(30) == 0 {
            let cells = figures.map(|figure| figure.unwrap_or(0).to_string()).join(" | ");
            println!("| {second} | {} | {cells} |", receipts.delivered());
        }
    }
    Ok(all)
}

fn check_level(all: &[Vec<u64>]) -> Result<()> {
    println!("\n| peak | middle third | last third |\n|---|---:|---:|");
    let mut growing = Vec::new();
    for ((name, slack), series) in FIGURES.into_iter().zip(all) {
        let peaks = Peaks::new(series).with_context(|| format!("`{name}` can be measured only on Linux"))?;
        println!("| {name} | {} | {} |", peaks.middle, peaks.last);
        growing.extend((!peaks.is_level(slack)).then_some(name));
    }
    ensure!(growing.is_empty(), "these figures are not level: {growing:?}");
    println!("\nEvery figure is level.");
    Ok(())
}

async fn check_effects<E: Engine>(store: &EmbeddedStore<E>, count: u32, receipts: &Receipts) -> Result<()> {
    let (began, operator) = (now(), Operator::new(store.clone()));
    let invalid = (0..count).filter(|number| payments::is_invalid(*number)).count() as u64;
    let valid = u64::from(count) - invalid;
    let expected = (payments::deliveries(count), valid, invalid);
    loop {
        let dead_letters: u64 =
            operator.groups(&Filter::default()).await?.iter().map(|group| group.count).sum();
        let found = (payments::acknowledged(), receipts.delivered(), dead_letters);
        if found == expected {
            break;
        }
        ensure!(
            began.elapsed() < DRAIN_TIMEOUT,
            "the acknowledgements, receipts and dead letters are {found:?} instead of {expected:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    payments::check_ledger(&store.view(payments::LEDGER)?, count)?;
    receipts.check()?;
    println!(
        "\nEach effect happened once: {} deliveries, {valid} bookings and receipts, {} failed attempts, {invalid} dead letters.",
        payments::acknowledged(),
        payments::failed_attempts(),
    );
    Ok(())
}
