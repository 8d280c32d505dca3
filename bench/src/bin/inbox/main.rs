//! Compares Einmal's inbox with hand-written consumer loops. Each writes one PostgreSQL row per Kafka message.
//!
//! Three of ten messages are duplicates: two follow their original closely, and one comes much later. Each variant
//! reads the whole topic with a new consumer group, into new tables. The variants alternate. Time and CPU are
//! measured from the first message until all messages are settled. The benchmark fails unless the table has every ID
//! exactly once.

mod hand_written;
mod with_einmal;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use einmal::worker::Lanes;
use einmal_bench::postgres::Server;
use einmal_bench::{Spread, format_spread, kafka, micros_per_message, now, process, rate};
use einmal_services::Service;
use rdkafka::ClientConfig;

const PARTITIONS: i32 = 6;
/// The maximum number of messages that share a transaction in the `shared_tx` variants.
const SHARED: usize = 32;
/// The maximum number of messages per transaction in the batch variants.
const BATCH: usize = 100;
const BOOK: &str = "INSERT INTO public.booked VALUES ($1, $2)";
const BOOK_MANY: &str = "INSERT INTO public.booked SELECT * FROM unnest($1::text[], $2::bytea[])";

#[derive(Debug, Parser)]
#[command(about = "Measures the inbox on PostgreSQL, compared with hand-written loops")]
struct Args {
    /// The number of messages in the topic, including duplicates.
    #[arg(long, default_value_t = 200_000)]
    messages: u64,
    /// The number of rounds over which medians and ranges are taken.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Measure only these variants. Each is compared with the first.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Variant>,
    /// The directory for the server's data. It must be on a real disk.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Variant {
    /// hand-written, one transaction per message
    Hand,
    /// Einmal, ordered
    Ordered,
    /// Einmal, unordered
    Unordered,
    /// Einmal, `shared_tx(32)`, ordered
    SharedOrdered,
    /// Einmal, `shared_tx(32)`, unordered
    SharedUnordered,
    /// hand-written, 100 messages per transaction
    HandBatch,
    /// Einmal, batches of 100, ordered
    BatchOrdered,
    /// Einmal, batches of 100, unordered
    BatchUnordered,
}

/// How messages are grouped into handler calls and transactions.
#[derive(Clone, Copy)]
enum HandlerKind {
    Single,
    Shared,
    Batch,
}

/// The messages per second, and the worker's and the server's CPU time per message in microseconds.
#[derive(Clone, Copy, Debug)]
struct Measurement {
    rate: f64,
    worker: f64,
    server: f64,
}

/// One pass over the topic.
struct Run<'a> {
    server: &'a Server,
    consumer_config: ClientConfig,
    topic: &'a str,
    messages: u64,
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
    let brokers =
        Service::Kafka.address().context("no Kafka broker is set: run `cargo xtask bench inbox`")?;
    let server = Server::start(&args.dir)?;
    let spec = kafka::TopicSpec {
        messages: args.messages,
        size: 100,
        partitions: PARTITIONS,
        compression: "none",
        original,
    };
    let topic = kafka::create_topic(&spec, &brokers)?;
    let measurement =
        tokio::runtime::Runtime::new()?.block_on(compare_variants(&args, &server, &brokers, &topic));
    measurement.and(kafka::delete_topic(&brokers, &topic))
}

/// Runs all rounds, and prints the table.
async fn compare_variants(args: &Args, server: &Server, brokers: &str, topic: &str) -> Result<()> {
    let variants = if args.only.is_empty() { Variant::value_variants() } else { &args.only };
    let mut rows = vec![Vec::new(); variants.len()];
    for round in 0..args.rounds {
        for (variant, row) in variants.iter().zip(&mut rows) {
            let run = Run {
                server,
                consumer_config: kafka::consumer_config(brokers, topic),
                topic,
                messages: args.messages,
            };
            let measurement = run.measure_variant(*variant).await?;
            eprintln!("round {round}, {variant:?}: {measurement:.0?}");
            row.push(measurement);
        }
    }
    println!("{}\n", server.describe().await?);
    println!(
        "| | messages per second | ÷ the first | µs of CPU per message: worker / server |\n|---|---|---|---|"
    );
    for (variant, row) in variants.iter().zip(&rows) {
        let median = |figure: fn(&Measurement) -> f64| {
            Spread::new(row.iter().map(figure)).map(|spread| spread.median).context("--rounds is 0")
        };
        let ratios = row.iter().zip(rows.iter().flatten()).map(|(own, first)| own.rate / first.rate);
        println!(
            "| {} | {} | {} | {:.0} / {:.0} |",
            variant.to_possible_value().and_then(|value| value.get_help().cloned()).unwrap_or_default(),
            format_spread(row.iter().map(|round| round.rate), 0),
            format_spread(ratios, 2),
            median(|round| round.worker)?,
            median(|round| round.server)?,
        );
    }
    Ok(())
}

impl Run<'_> {
    /// Runs one variant on empty tables, and checks the rows that it wrote.
    async fn measure_variant(&self, variant: Variant) -> Result<Measurement> {
        let client = self.server.client().await?;
        let tables = "DROP SCHEMA IF EXISTS einmal CASCADE; DROP TABLE IF EXISTS public.booked, public.seen;
            CREATE TABLE public.booked (id text, payload bytea); CREATE TABLE public.seen (id text PRIMARY KEY)";
        client.batch_execute(tables).await?;
        // Create Einmal's tables before the checkpoint.
        self.server.store().await?;
        client.batch_execute("CHECKPOINT").await?;
        let measurement = match variant {
            Variant::Hand => hand_written::run(self, 1).await,
            Variant::HandBatch => hand_written::run(self, BATCH).await,
            Variant::Ordered => with_einmal::run(self, HandlerKind::Single, Lanes::Partition).await,
            Variant::Unordered => with_einmal::run(self, HandlerKind::Single, Lanes::None).await,
            Variant::SharedOrdered => with_einmal::run(self, HandlerKind::Shared, Lanes::Partition).await,
            Variant::SharedUnordered => with_einmal::run(self, HandlerKind::Shared, Lanes::None).await,
            Variant::BatchOrdered => with_einmal::run(self, HandlerKind::Batch, Lanes::Partition).await,
            Variant::BatchUnordered => with_einmal::run(self, HandlerKind::Batch, Lanes::None).await,
        }?;
        let ids = i64::try_from((0..self.messages).filter(|number| original(*number) == *number).count())?;
        let row = client.query_one("SELECT count(*), count(DISTINCT id) FROM public.booked", &[]).await?;
        let found: (i64, i64) = (row.get(0), row.get(1));
        ensure!(
            found == (ids, ids),
            "{variant:?} wrote {found:?} rows and distinct IDs, but there are {ids} IDs"
        );
        Ok(measurement)
    }

    /// Measures a running consumer. `progress` returns whether a message has arrived, and how many are settled.
    async fn measure(&self, progress: impl Fn() -> (bool, u64)) -> Result<Measurement> {
        // Waits for `is_reached`, and returns the instant, this process's CPU seconds and the server's CPU seconds.
        let until = async |is_reached: &dyn Fn((bool, u64)) -> bool| {
            let (mut last, mut since) = (progress(), now());
            while !is_reached(last) {
                tokio::time::sleep(Duration::from_millis(5)).await;
                if std::mem::replace(&mut last, progress()) != last {
                    since = now();
                }
                ensure!(
                    since.elapsed() < 2 * kafka::REQUEST_TIMEOUT,
                    "the consumer is stalled after {} messages",
                    last.1
                );
            }
            Ok((now(), process::cpu_seconds(), self.server.cpu_seconds()?))
        };
        let first = until(&|(has_begun, _)| has_begun).await?;
        let last = until(&|(_, settled)| settled >= self.messages).await?;
        let each = |seconds| micros_per_message(self.messages, seconds);
        let rate = rate(self.messages, (last.0 - first.0).as_secs_f64());
        Ok(Measurement { rate, worker: each(last.1 - first.1), server: each(last.2 - first.2) })
    }
}
