//! What a change costs, in a few minutes: the first table of `docs/performance.md`.
//!
//! A round runs each of the other benchmarks once, briefly. Ratios are taken within a round.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use einmal_bench::{Spread, figures};

#[derive(Debug, Parser)]
#[command(about = "The worker, Kafka, RabbitMQ and HTTP, each beside what it is compared with")]
struct Args {
    /// Medians and ranges are over these.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Divides every load. The figures of a small one mean nothing.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    shrink: u32,
    /// A folder with another build of the benchmarks, which is measured in the same rounds.
    #[arg(long)]
    against: Option<PathBuf>,
    /// Where the stores lie. It must be on a disk.
    #[arg(long, default_value_os_t = einmal_bench::scratch())]
    dir: PathBuf,
}

/// What a row says; its figure, or the ratio of two; its digits behind the point; its target.
const ROWS: [(&str, &str, usize, &str); 22] = [
    ("memory store alone, messages a second", "rate memory alone", 0, ""),
    ("bare loop ÷ that", "rate memory loop/rate memory alone", 2, ""),
    ("ordered worker ÷ that", "rate memory ordered/rate memory alone", 2, "≥ 0.4"),
    ("unordered worker ÷ that", "rate memory unordered/rate memory alone", 2, "≥ 0.4"),
    ("fjall alone, messages a second", "rate fjall alone", 0, ""),
    ("bare loop ÷ that", "rate fjall loop/rate fjall alone", 2, ""),
    ("ordered worker ÷ that", "rate fjall ordered/rate fjall alone", 2, "≥ 0.8"),
    ("unordered worker ÷ that", "rate fjall unordered/rate fjall alone", 2, "≥ 0.8"),
    ("Kafka worker ÷ that", "kafka fjall-partition/rate fjall alone", 2, "≥ 0.6"),
    ("Kafka, bare consumer, messages a second", "kafka bare", 0, ""),
    ("Kafka, memory store, messages a second", "kafka memory-partition", 0, ""),
    ("Kafka, fjall, messages a second", "kafka fjall-partition", 0, ""),
    ("Kafka, bare consumer, µs of CPU a message", "cpu bare", 1, ""),
    ("Kafka, memory store, µs of CPU a message", "cpu memory-partition", 1, "≤ 4"),
    ("RabbitMQ, lapin acknowledging 100 at once, messages a second", "amqp Many", 0, ""),
    ("worker on fjall ÷ that", "amqp Fjall/amqp Many", 2, "≥ 0.7"),
    ("HTTP, bare handler, requests a second", "http Bare", 0, ""),
    ("layer on fjall ÷ that", "http Fjall/http Bare", 2, "≥ 0.7"),
    ("one message alone on fjall, ordered, µs", "latency fjall ordered", 0, ""),
    ("one message alone on fjall, unordered, µs", "latency fjall unordered", 0, ""),
    ("bytes a message in flight, ordered", "bytes memory ordered", 0, "≤ 2,048"),
    ("bytes a message in flight, unordered", "bytes memory unordered", 0, "≤ 2,048"),
];

fn commands(shrink: u32) -> Vec<String> {
    let load = |command: &str, messages: u32| format!("{command} --messages {}", messages / shrink);
    let mut all = Vec::new();
    for store in ["memory", "fjall"] {
        let subjects = ["alone", "loop", "ordered", "unordered"];
        all.extend(subjects.map(|subject| load(&format!("worker rate {store} {subject}"), 200_000)));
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
    let http = "http --rounds 1 --million 0 --connections 64 --keys fresh --subjects bare,fjall";
    all.push(format!("{http} --seconds {}", 1.5 / f64::from(shrink)));
    all
}

type Round = HashMap<String, f64>;

fn main() -> Result<()> {
    let args = Args::parse();
    let this = std::env::current_exe()?.with_file_name("");
    let builds = args.against.iter().chain([&this]);
    let mut builds: Vec<(&PathBuf, Vec<Round>)> = builds.map(|folder| (folder, Vec::new())).collect();
    for number in 1..=args.rounds {
        eprintln!("round {number} of {}", args.rounds);
        for (folder, rounds) in &mut builds {
            rounds.push(round(&args, folder)?);
        }
    }
    let other = if args.against.is_some() { " the other build |" } else { "" };
    println!("| |{other} median [lowest to highest] | target |\n|---|---|{}", "---|".repeat(builds.len()));
    for (what, figure, digits, target) in ROWS {
        let cell = |(_, rounds): &(_, Vec<Round>)| Some(spread(rounds, figure)?.text(digits));
        let cells: Option<Vec<_>> = builds.iter().map(cell).collect();
        println!(
            "| {what} | {} | {target} |",
            cells.with_context(|| format!("a run is void: {figure}"))?.join(" | ")
        );
    }
    Ok(())
}

fn round(args: &Args, folder: &Path) -> Result<Round> {
    let file = tempfile::NamedTempFile::new()?;
    for line in commands(args.shrink) {
        let mut words = line.split(' ');
        let program = folder.join(words.next().unwrap_or_default());
        let output = Command::new(&program)
            .args(words)
            .arg("--dir")
            .arg(&args.dir)
            .env(figures::FILE, file.path())
            .output();
        let output = output.with_context(|| format!("{} did not start", program.display()))?;
        ensure!(output.status.success(), "`{line}` failed: {}", String::from_utf8_lossy(&output.stderr));
    }
    figures::read(file.path())
}

fn spread(rounds: &[Round], figure: &str) -> Option<Spread> {
    let value = |round: &Round| match figure.split_once('/') {
        Some((this, other)) => Some(round.get(this)? / round.get(other)?),
        None => round.get(figure).copied(),
    };
    Spread::of(rounds.iter().map(value).collect::<Option<Vec<_>>>()?)
}
