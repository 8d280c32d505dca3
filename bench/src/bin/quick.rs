//! Shows the performance cost of a change in a few minutes.
//!
//! Each round runs the `worker`, Kafka, RabbitMQ and HTTP benchmarks once, briefly. Ratios are taken within a round.
//! With `--against`, another build of those programs runs in the same rounds, so their command lines and the names of
//! their figures must stay compatible with the last release.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use einmal_bench::{figures, format_spread};

#[derive(Debug, Parser)]
#[command(about = "Measures the worker, Kafka, RabbitMQ and HTTP, each compared with a baseline")]
struct Args {
    /// The number of rounds over which medians and ranges are taken.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Divide every load by this number, to test the benchmark itself. The results are then meaningless.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    shrink: u32,
    /// A directory with another build of the benchmarks, which is measured in the same rounds. `cargo xtask bench
    /// quick` also takes a git revision here, and builds it.
    #[arg(long)]
    against: Option<PathBuf>,
    /// The directory for the stores. It must be on a real disk.
    #[arg(long, default_value_os_t = einmal_bench::scratch_dir())]
    dir: PathBuf,
}

/// Each row has a label, the name of a figure or a ratio `a/b` of two figures, and the number of decimal places.
const ROWS: [(&str, &str, usize); 23] = [
    ("memory store alone, messages per second", "rate memory alone", 0),
    ("bare loop ÷ that", "rate memory loop/rate memory alone", 2),
    ("ordered worker ÷ that", "rate memory ordered/rate memory alone", 2),
    ("unordered worker ÷ that", "rate memory unordered/rate memory alone", 2),
    (
        "time per message, handler with extractors ÷ plain handler",
        "rate memory plain/rate memory extractors",
        2,
    ),
    ("fjall alone, messages per second", "rate fjall alone", 0),
    ("bare loop ÷ that", "rate fjall loop/rate fjall alone", 2),
    ("ordered worker ÷ that", "rate fjall ordered/rate fjall alone", 2),
    ("unordered worker ÷ that", "rate fjall unordered/rate fjall alone", 2),
    ("Kafka worker ÷ that", "kafka fjall-partition/rate fjall alone", 2),
    ("Kafka, bare consumer, messages per second", "kafka bare", 0),
    ("Kafka, memory store, messages per second", "kafka memory-partition", 0),
    ("Kafka, fjall, messages per second", "kafka fjall-partition", 0),
    ("Kafka, bare consumer, µs of CPU per message", "cpu bare", 1),
    ("Kafka, memory store, µs of CPU per message", "cpu memory-partition", 1),
    ("RabbitMQ, lapin acknowledging batches of 100, messages per second", "amqp Many", 0),
    ("worker on fjall ÷ that", "amqp Fjall/amqp Many", 2),
    ("HTTP, bare handler, requests per second", "http Bare", 0),
    ("layer on fjall ÷ that", "http Fjall/http Bare", 2),
    ("latency of a single message on fjall, ordered, µs", "latency fjall ordered", 0),
    ("latency of a single message on fjall, unordered, µs", "latency fjall unordered", 0),
    ("bytes per message in flight, ordered", "bytes memory ordered", 0),
    ("bytes per message in flight, unordered", "bytes memory unordered", 0),
];

/// Returns the command lines of one round. Another build may be too old for some of them.
fn commands(shrink: u32, is_this_build: bool) -> Vec<String> {
    let load = |command: &str, messages: u32| format!("{command} --messages {}", messages / shrink);
    let mut all = Vec::new();
    for store in ["memory", "fjall"] {
        let subjects = ["alone", "loop", "ordered", "unordered"];
        all.extend(subjects.map(|subject| load(&format!("worker rate {store} {subject}"), 200_000)));
    }
    if is_this_build {
        all.extend(
            ["plain", "extractors"].map(|subject| load(&format!("worker rate memory {subject}"), 600_000)),
        );
    }
    for subject in ["ordered", "unordered"] {
        all.push(load(&format!("worker latency fjall {subject}"), 2_000));
        all.push(load(&format!("worker bytes memory {subject}"), 100_000));
    }
    all.push(load("kafka_throughput --rounds 1 --warmup 0 --only memory-partition,fjall-partition", 400_000));
    all.push(load(
        "amqp_throughput --rounds 1 --queues quorum --prefetch 1024 --subjects many,fjall",
        50_000,
    ));
    let http = "http --rounds 1 --connections 64 --keys fresh --subjects bare,fjall";
    all.push(format!("{http} --seconds {}", 1.5 / f64::from(shrink)));
    all
}

/// The figures of one round, keyed by name.
type Round = HashMap<String, f64>;

fn main() -> Result<()> {
    let args = Args::parse();
    let this = std::env::current_exe()?.with_file_name("");
    let builds = args.against.iter().chain([&this]);
    let mut builds: Vec<(&PathBuf, Vec<Round>)> = builds.map(|folder| (folder, Vec::new())).collect();
    for number in 1..=args.rounds {
        eprintln!("round {number} of {}", args.rounds);
        for (folder, rounds) in &mut builds {
            rounds.push(round(&args, folder, **folder == this)?);
        }
    }
    let other = if args.against.is_some() { " the other build |" } else { "" };
    println!("| |{other} median [lowest to highest] |\n|---|{}", "---|".repeat(builds.len()));
    for (label, figure, digits) in ROWS {
        let cell = |(folder, rounds): &(&PathBuf, Vec<Round>)| match values(rounds, figure) {
            Some(values) => Some(format_spread(values, digits)),
            None => (**folder != this).then(|| "not measured".to_owned()),
        };
        let cells: Option<Vec<_>> = builds.iter().map(cell).collect();
        println!(
            "| {label} | {} |",
            cells.with_context(|| format!("a benchmark did not report `{figure}`"))?.join(" | ")
        );
    }
    Ok(())
}

fn round(args: &Args, folder: &Path, is_this_build: bool) -> Result<Round> {
    let file = tempfile::NamedTempFile::new()?;
    for line in commands(args.shrink, is_this_build) {
        let mut words = line.split(' ');
        let program = folder.join(words.next().unwrap_or_default());
        let output = Command::new(&program)
            .args(words)
            .arg("--dir")
            .arg(&args.dir)
            .env(figures::FILE_VARIABLE, file.path())
            .output();
        let output = output.with_context(|| format!("{} did not start", program.display()))?;
        ensure!(output.status.success(), "`{line}` failed: {}", String::from_utf8_lossy(&output.stderr));
    }
    figures::read(file.path())
}

/// Returns the value of a figure or ratio in each round, or `None` if a round lacks it.
fn values(rounds: &[Round], figure: &str) -> Option<Vec<f64>> {
    let value = |round: &Round| match figure.split_once('/') {
        Some((this, other)) => Some(round.get(this)? / round.get(other)?),
        None => round.get(figure).copied(),
    };
    rounds.iter().map(value).collect()
}
