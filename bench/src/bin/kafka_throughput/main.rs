//! Measures Einmal's throughput on a real Kafka broker, compared with a bare consumer of the same topic.
//!
//! The topic is produced once, with a unique ID in every message. Each variant reads the whole topic in a separate
//! process, with a new consumer group and a new store. The variants alternate, because the speed of a shared machine
//! drifts, and each is compared with the bare consumer of the same round.
//!
//! - All variants do the same work for a message: they parse the number in the `message-id` header, mark that number
//!   as seen, and sum the payload's bytes.
//! - The bare consumer is a `BaseConsumer` with the adapter's fetch settings. It polls on one thread, and commits
//!   asynchronously every 100 ms. Einmal also commits every 100 ms. In addition, it copies the message, hashes the
//!   payload, and claims and stores the ID.
//! - Einmal uses its defaults, except that the store's key limits are set to the number of messages.
//! - No metrics recorder or log subscriber is installed, so their cost is not included.
//! - Time and CPU are measured from the first handled message until the broker reports that the whole topic is
//!   committed. The CPU time covers all threads of the variant's process.
//! - The benchmark fails unless every message was handled exactly once, and its offset was committed.

mod consumers;
mod observer;

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use einmal_bench::{figures, format_spread, kafka, micros_per_message, rate};
use einmal_services::Service;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Parser)]
#[command(about = "Measures Einmal's throughput on a real Kafka broker, compared with a bare consumer")]
struct Args {
    /// The number of messages in the topic.
    #[arg(long, default_value_t = 1_000_000)]
    messages: u64,
    /// The payload size in bytes.
    #[arg(long, default_value_t = 100)]
    size: usize,
    /// The number of partitions.
    #[arg(long, default_value_t = 6)]
    partitions: i32,
    /// The number of rounds over which medians and ranges are taken.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// The number of warm-up rounds, whose results are not shown.
    #[arg(long, default_value_t = 1)]
    warmup: usize,
    /// The producer's `compression.type`.
    #[arg(long, default_value = "none")]
    compression: String,
    /// The directory for the stores. It must be on a real disk, because an fsync on a RAM disk costs nothing.
    #[arg(long, default_value_os_t = einmal_bench::scratch_dir())]
    dir: PathBuf,
    /// Measure only these variants and the bare consumer.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Variant>,
    /// Run one variant on the existing topic `--topic`. The benchmark passes this to its child processes.
    #[arg(long, hide = true, requires = "topic")]
    variant: Option<Variant>,
    #[arg(long, hide = true)]
    topic: Option<String>,
}

/// A way to consume the topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Variant {
    /// bare consumer
    Bare,
    /// Einmal, memory, ordered by partition
    MemoryPartition,
    /// Einmal, memory, unordered
    MemoryNone,
    /// Einmal, sled, ordered by partition
    SledPartition,
    /// Einmal, sled, unordered
    SledNone,
    /// Einmal, fjall, ordered by partition
    FjallPartition,
    /// Einmal, fjall, unordered
    FjallNone,
}

/// The result of one variant in one round.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Measurement {
    seconds: f64,
    cpu_seconds: f64,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let brokers =
        Service::Kafka.address().context("no Kafka broker is set: run `cargo xtask bench kafka`")?;
    std::fs::create_dir_all(&args.dir)?;
    if let (Some(variant), Some(topic)) = (args.variant, &args.topic) {
        println!("{}", serde_json::to_string(&consumers::run(variant, &args, &brokers, topic)?)?);
        return Ok(());
    }
    let Args { messages, size, partitions, ref compression, .. } = args;
    let spec = kafka::TopicSpec { messages, partitions, compression };
    let topic = kafka::create_topic(&spec, &brokers, |number| kafka::Record::numbered(number, size))?;
    compare_variants(&args, &topic).and(kafka::delete_topic(&brokers, &topic))
}

/// Runs all rounds, and prints the table.
fn compare_variants(args: &Args, topic: &str) -> Result<()> {
    let is_selected = |variant: &&Variant| {
        **variant == Variant::Bare || args.only.is_empty() || args.only.contains(variant)
    };
    let variants =
        Variant::value_variants().iter().filter(is_selected).filter_map(Variant::to_possible_value);
    let mut rows: Vec<_> = variants.map(|variant| (variant, Vec::new(), Vec::new())).collect();
    for round in 0..args.warmup + args.rounds {
        for (variant, rates, cpu_micros) in &mut rows {
            let name = variant.get_name();
            let Measurement { seconds, cpu_seconds } = run_in_child_process(args, name, topic)?;
            let (rate, cpu) = (rate(args.messages, seconds), micros_per_message(args.messages, cpu_seconds));
            eprintln!("round {round}, {name}: {rate:.0}/s, {cpu:.1} µs of CPU per message");
            if round >= args.warmup {
                figures::record(&format!("kafka {name}"), rate)?;
                figures::record(&format!("cpu {name}"), cpu)?;
                rates.push(rate);
                cpu_micros.push(cpu);
            }
        }
    }
    let (_, bare_rates, _) = rows.first().context("the bare consumer was not measured")?;
    println!("| median [lowest to highest] | messages per second | ÷ bare | µs of CPU per message |");
    println!("|---|---|---|---|");
    for (variant, rates, cpu_micros) in &rows {
        println!(
            "| {} | {} | {} | {} |",
            variant.get_help().cloned().unwrap_or_default(),
            format_spread(rates.iter().copied(), 0),
            format_spread(rates.iter().zip(bare_rates).map(|(rate, bare)| rate / bare), 2),
            format_spread(cpu_micros.iter().copied(), 1),
        );
    }
    Ok(())
}

fn run_in_child_process(args: &Args, variant: &str, topic: &str) -> Result<Measurement> {
    let output = Command::new(std::env::current_exe()?)
        .args(["--variant", variant, "--topic", topic])
        .args(["--messages", &args.messages.to_string(), "--partitions", &args.partitions.to_string()])
        .arg("--dir")
        .arg(&args.dir)
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(output.status.success(), "the variant {variant} failed: {}", output.status);
    serde_json::from_slice(&output.stdout).context("the output of the child process is invalid")
}
