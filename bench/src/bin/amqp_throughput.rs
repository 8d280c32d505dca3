//! Measures Einmal's throughput on a real RabbitMQ broker, compared with lapin loops that acknowledge every message
//! or batches of 100.
//!
//! - Each measurement consumes a new, pre-filled queue in a child process, with a new store. The consumers under test
//!   ("subjects") alternate for each queue type and prefetch count, and are compared within each round.
//! - All subjects do the same work for a message: they parse the number in its `message_id`, mark that number as
//!   seen, and sum the payload's bytes. Einmal also hashes the payload, and claims and stores the ID.
//! - Time is measured from the first handled message until the last acknowledgement is written.
//! - The benchmark fails unless every message was handled exactly once, and the queue is empty afterwards.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, ValueEnum};
use einmal::{Context, DedupStore, Failure, FjallConfig, FjallStore, MemoryStore, SledConfig, SledStore};
use einmal_amqp::{AmqpConfig, AmqpWorker};
use einmal_bench::tracker::{Tracker, message_id_for};
use einmal_bench::{figures, format_spread, rate};
use einmal_services::Service;
use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions, ConfirmSelectOptions,
    QueueDeclareOptions, QueueDeleteOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

/// The number of messages that the batching loop acknowledges together.
const ACK_BATCH: u64 = 100;

#[derive(Debug, Parser)]
#[command(about = "Measures Einmal's throughput on a real RabbitMQ broker, compared with bare lapin loops")]
struct Args {
    /// The number of messages in a measurement. With a prefetch count of 1, a twentieth of it is used.
    #[arg(long, default_value_t = 200_000)]
    messages: u64,
    /// The payload size in bytes.
    #[arg(long, default_value_t = 100)]
    size: usize,
    /// The number of rounds over which medians and ranges are taken.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// The queue types.
    #[arg(long, value_delimiter = ',', default_value = "quorum,classic")]
    queues: Vec<QueueType>,
    /// The prefetch counts.
    #[arg(long, value_delimiter = ',', default_value = "1,64,1024")]
    prefetch: Vec<u16>,
    /// The consumers to measure.
    #[arg(long, value_delimiter = ',', default_value = "each,many,memory,sled,fjall")]
    subjects: Vec<Subject>,
    /// The directory for the stores. It must be on a real disk.
    #[arg(long, default_value_os_t = einmal_bench::scratch_dir())]
    dir: PathBuf,
    /// Consume this pre-filled queue with one subject. The benchmark passes this to its child processes.
    #[arg(long, hide = true)]
    consume: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum QueueType {
    Quorum,
    Classic,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Subject {
    /// A lapin loop that acknowledges every message.
    Each,
    /// A lapin loop that acknowledges batches of 100.
    Many,
    /// Einmal on the memory store.
    Memory,
    /// Einmal on sled, with `Fsync`.
    Sled,
    /// Einmal on fjall, with `Fsync`.
    Fjall,
}

impl Subject {
    const fn label(self) -> &'static str {
        match self {
            Self::Each => "lapin, single acks",
            Self::Many => "lapin, acks in batches of 100",
            Self::Memory => "Einmal, memory",
            Self::Sled => "Einmal, sled, durable against power loss",
            Self::Fjall => "Einmal, fjall, durable against power loss",
        }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Measurement {
    seconds: f64,
    cpu_seconds: f64,
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    let address =
        Service::RabbitMq.address().context("no RabbitMQ broker is set: run `cargo xtask bench amqp`")?;
    if let Some(queue) = &args.consume {
        let measurement = consume(&args, &address, queue).await?;
        println!("{}", serde_json::to_string(&measurement)?);
        return Ok(());
    }
    std::fs::create_dir_all(&args.dir)?;
    let mut rates: BTreeMap<(QueueType, u16, Subject), Vec<f64>> = BTreeMap::new();
    for round in 0..args.rounds {
        for kind in &args.queues {
            for prefetch in &args.prefetch {
                for subject in &args.subjects {
                    let messages = if *prefetch == 1 { args.messages / 20 } else { args.messages };
                    let measurement =
                        fill_and_consume(&args, &address, (*kind, *prefetch, *subject), messages).await?;
                    let name = format!("round {round}, {kind:?}, prefetch {prefetch}, {}", subject.label());
                    let per_second = rate(messages, measurement.seconds);
                    eprintln!("{name}: {per_second:.0}/s, {:.2} s of CPU", measurement.cpu_seconds);
                    figures::record(&format!("amqp {subject:?}"), per_second)?;
                    rates.entry((*kind, *prefetch, *subject)).or_default().push(per_second);
                }
            }
        }
    }
    print_table(&args, &rates);
    Ok(())
}

fn print_table(args: &Args, rates: &BTreeMap<(QueueType, u16, Subject), Vec<f64>>) {
    println!(
        "{} persistent messages of {} bytes, or a twentieth with a prefetch of 1\n",
        args.messages, args.size
    );
    println!("| queue | prefetch | consumer | messages per second | ÷ single acks | ÷ batched acks |");
    println!("|---|---|---|---|---|---|");
    for ((kind, prefetch, subject), subject_rates) in rates {
        let against = |other| {
            let others = rates.get(&(*kind, *prefetch, other))?;
            let ratios = subject_rates.iter().zip(others).map(|(this, other)| this / other);
            Some(format_spread(ratios, 2))
        };
        let [each, many] = [Subject::Each, Subject::Many].map(|other| against(other).unwrap_or_default());
        let rate = format_spread(subject_rates.iter().copied(), 0);
        println!("| {kind:?} | {prefetch} | {} | {rate} | {each} | {many} |", subject.label());
    }
}

/// Creates and fills a queue, and lets a child process consume it.
async fn fill_and_consume(
    args: &Args,
    address: &str,
    (kind, prefetch, subject): (QueueType, u16, Subject),
    messages: u64,
) -> Result<Measurement> {
    let connection = Connection::connect(address, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    let queue = format!("throughput-{:016x}", rand::random::<u64>());
    let name = || ShortString::from(queue.as_str());
    let mut arguments = FieldTable::default();
    let kind = if kind == QueueType::Quorum { "quorum" } else { "classic" };
    arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
    channel.queue_declare(name(), QueueDeclareOptions::durable(), arguments).await?;
    publish(&channel, &queue, messages, args.size).await?;
    let output = Command::new(std::env::current_exe()?)
        .args(["--consume", &queue, "--messages", &messages.to_string(), "--prefetch", &prefetch.to_string()])
        .args(["--subjects", subject.to_possible_value().context("the subject has no name")?.get_name()])
        .arg("--dir")
        .arg(&args.dir)
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(output.status.success(), "{subject:?} failed: {}", output.status);
    let remaining = channel
        .queue_declare(name(), QueueDeclareOptions::durable().passive(), FieldTable::default())
        .await?;
    let remaining = remaining.message_count();
    channel.queue_delete(name(), QueueDeleteOptions::default()).await?;
    ensure!(remaining == 0, "{subject:?} left {remaining} messages in the queue");
    serde_json::from_slice(&output.stdout).context("the output of the child process is invalid")
}

async fn publish(channel: &Channel, queue: &str, messages: u64, size: usize) -> Result<()> {
    let payload = vec![b'x'; size];
    for number in 0..messages {
        let properties =
            BasicProperties::default().with_message_id(message_id_for(number).into()).with_delivery_mode(2);
        let options = BasicPublishOptions::default();
        // The confirmations are awaited in batches below.
        drop(channel.basic_publish("".into(), queue.into(), options, &payload, properties).await?);
        if number % 2_000 == 1_999 {
            channel.wait_for_confirms().await?;
        }
    }
    channel.wait_for_confirms().await?;
    Ok(())
}

async fn consume(args: &Args, address: &str, queue: &str) -> Result<Measurement> {
    let tracker = Arc::new(Tracker::new(args.messages)?);
    let dir = tempfile::tempdir_in(&args.dir)?;
    let path = dir.path().join("store");
    match args.subjects.first().context("--subjects is empty")? {
        Subject::Each => bare(args, address, queue, &tracker, 1).await,
        Subject::Many => bare(args, address, queue, &tracker, ACK_BATCH).await,
        Subject::Memory => einmal(args, address, queue, tracker, MemoryStore::default()).await,
        Subject::Sled => {
            einmal(args, address, queue, tracker, SledStore::open(SledConfig::new(path)?).await?).await
        }
        Subject::Fjall => {
            let store = FjallStore::open(FjallConfig::new(path)?).await?;
            einmal(args, address, queue, tracker, store).await
        }
    }
}

fn measurement(args: &Args, tracker: &Tracker) -> Result<Measurement> {
    let (seconds, cpu_seconds) = tracker.elapsed()?;
    tracker.ensure_handled_once(args.messages)?;
    Ok(Measurement { seconds, cpu_seconds })
}

/// Runs a typical hand-written consumer loop, without deduplication.
async fn bare(
    args: &Args,
    address: &str,
    queue: &str,
    tracker: &Tracker,
    ack_batch: u64,
) -> Result<Measurement> {
    let connection = Connection::connect(address, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    let prefetch = args.prefetch.first().copied().context("--prefetch is empty")?;
    // A batch that is larger than the prefetch count would never fill up.
    let ack_batch = ack_batch.min(prefetch.into());
    channel.basic_qos(prefetch, BasicQosOptions::default()).await?;
    let options = BasicConsumeOptions::default();
    let mut consumer = channel.basic_consume(queue.into(), "".into(), options, FieldTable::default()).await?;
    while tracker.handled() < args.messages {
        let delivery = consumer.next().await.context("the consumer ended")??;
        let id = delivery.properties.message_id().as_ref().map_or("", ShortString::as_str);
        tracker.handle(id.as_bytes(), &delivery.data);
        let handled = tracker.handled();
        if handled.is_multiple_of(ack_batch) || handled == args.messages {
            delivery.ack(BasicAckOptions { multiple: ack_batch > 1 }).await?;
        }
    }
    let measurement = measurement(args, tracker)?;
    // A quorum queue can lose the latest acknowledgements if the channel closes right after them.
    tokio::time::sleep(Duration::from_millis(500)).await;
    connection.close(200, "done".into()).await?;
    Ok(measurement)
}

async fn einmal(
    args: &Args,
    address: &str,
    queue: &str,
    tracker: Arc<Tracker>,
    store: impl DedupStore,
) -> Result<Measurement> {
    let handling = Arc::clone(&tracker);
    let handler = move |context: Context| {
        handling.handle(context.key().id().as_str().as_bytes(), context.payload());
        async { Ok::<_, Failure>(()) }
    };
    let prefetch = args.prefetch.first().copied().context("--prefetch is empty")?;
    let config = AmqpConfig::builder(address, queue).prefetch(prefetch).build()?;
    let worker = Arc::new(AmqpWorker::builder(config).dead_letters(None).build(store, handler)?);
    let shutdown = CancellationToken::new();
    let work = tokio::spawn({
        let (worker, shutdown) = (Arc::clone(&worker), shutdown.clone());
        async move { worker.run(shutdown).await }
    });
    while worker.summary().ran_ok < args.messages {
        ensure!(!work.is_finished(), "the worker stopped unexpectedly");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let measurement = measurement(args, &tracker)?;
    shutdown.cancel();
    work.await??;
    Ok(measurement)
}
