//! Throughput on a real RabbitMQ: Einmal beside loops on lapin that acknowledge each message, or a hundred at once.
//!
//! - Each cell has a new queue, filled before, and runs in a process of its own with a new store. The cells of one
//!   kind of queue and one prefetch take turns, and are compared within their round.
//! - Every cell does the same with a message: it reads the number in its `message_id`, notes that number as seen, and
//!   adds up the payload's bytes. Einmal also hashes the payload, and claims and stores each id.
//! - Time counts from the first message handled until the last acknowledgement is written.
//! - A cell counts only if the messages handled, the different ones among them and those that were published are one
//!   number, and the queue is empty after it. Any other is void, and said to be.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Parser, ValueEnum};
use einmal::{Context, DedupStore, Failure, MemoryStore, SledConfig, SledStore};
use einmal_amqp::{AmqpConfig, AmqpWorker};
use einmal_bench::witness::{Witness, id_of};
use einmal_bench::{Spread, figures, rate};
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

/// Acknowledged at once by the loop that does so.
const MANY: u64 = 100;

#[derive(Debug, Parser)]
#[command(about = "Throughput of Einmal on a real RabbitMQ, beside loops on lapin")]
struct Args {
    /// Messages of a cell. With a prefetch of 1 it is a twentieth.
    #[arg(long, default_value_t = 200_000)]
    messages: u64,
    /// Bytes of a payload.
    #[arg(long, default_value_t = 100)]
    size: usize,
    /// Rounds; medians and ranges are over these.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Kinds of queues.
    #[arg(long, value_delimiter = ',', default_value = "quorum,classic")]
    queues: Vec<Kind>,
    /// How many messages the broker hands out at once.
    #[arg(long, value_delimiter = ',', default_value = "1,64,1024")]
    prefetch: Vec<u16>,
    /// What consumes.
    #[arg(long, value_delimiter = ',', default_value = "each,many,memory,sled,fjall")]
    subjects: Vec<Subject>,
    /// Where the stores lie. It must be on a disk.
    #[arg(long, default_value_os_t = einmal_bench::scratch())]
    dir: PathBuf,
    /// Runs one cell, on a queue that is filled: what this program starts itself with.
    #[arg(long, hide = true)]
    cell: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Kind {
    Quorum,
    Classic,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Subject {
    /// lapin, each message acknowledged.
    Each,
    /// lapin, a hundred acknowledged at once.
    Many,
    /// Einmal, on a store in memory.
    Memory,
    /// Einmal on sled, `Fsync`.
    Sled,
    /// Einmal on fjall, `Fsync`.
    Fjall,
}

impl Subject {
    const fn what(self) -> &'static str {
        match self {
            Self::Each => "lapin, each acknowledged",
            Self::Many => "lapin, 100 acknowledged at once",
            Self::Memory => "Einmal, memory",
            Self::Sled => "Einmal, sled, durable against power loss",
            Self::Fjall => "Einmal, fjall, durable against power loss",
        }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Measured {
    handled: u64,
    unique: u64,
    seconds: f64,
    cpu_seconds: Option<f64>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    let Some(address) = Service::RabbitMq.address() else {
        bail!(
            "{} is not set, and this needs a real broker. With one of your own, set it; or\n    \
             eval \"$(cargo xtask services up --only rabbitmq)\"",
            Service::RabbitMq.variable()
        );
    };
    if let Some(queue) = &args.cell {
        let measured = cell(&args, &address, queue).await?;
        println!("{}", serde_json::to_string(&measured)?);
        return Ok(());
    }
    std::fs::create_dir_all(&args.dir)?;
    let mut rates: BTreeMap<(Kind, u16, Subject), Vec<f64>> = BTreeMap::new();
    for round in 0..args.rounds {
        for kind in &args.queues {
            for prefetch in &args.prefetch {
                for subject in &args.subjects {
                    let messages = if *prefetch == 1 { args.messages / 20 } else { args.messages };
                    let measured = filled(&args, &address, (*kind, *prefetch, *subject), messages).await?;
                    let name = format!("round {round}, {kind:?}, prefetch {prefetch}, {}", subject.what());
                    if (measured.handled, measured.unique) != (messages, messages) {
                        eprintln!("{name}: VOID: {measured:?} of {messages}");
                        continue;
                    }
                    let per_second = rate(messages, measured.seconds);
                    eprintln!(
                        "{name}: {per_second:.0}/s, {:.2} s of CPU",
                        measured.cpu_seconds.unwrap_or_default()
                    );
                    figures::note(&format!("amqp {subject:?}"), per_second)?;
                    rates.entry((*kind, *prefetch, *subject)).or_default().push(per_second);
                }
            }
        }
    }
    table(&args, &rates);
    Ok(())
}

fn table(args: &Args, rates: &BTreeMap<(Kind, u16, Subject), Vec<f64>>) {
    println!(
        "{} messages of {} bytes, persistent; with a prefetch of 1 a twentieth\n",
        args.messages, args.size
    );
    println!("| queue | prefetch | what | msg/s: median [lowest to highest] | ÷ each | ÷ 100 at once |");
    println!("|---|---|---|---|---|---|");
    for ((kind, prefetch, subject), these) in rates {
        let against = |other| {
            let others = rates.get(&(*kind, *prefetch, other))?;
            let ratios = these.iter().zip(others).map(|(this, other)| this / other);
            Some(Spread::of(ratios)?.text(2))
        };
        let [each, many] = [Subject::Each, Subject::Many].map(|other| against(other).unwrap_or_default());
        let rate = Spread::of(these.iter().copied()).map_or_else(String::new, |spread| spread.text(0));
        println!("| {kind:?} | {prefetch} | {} | {rate} | {each} | {many} |", subject.what());
    }
}

/// A new queue, its messages, and the cell that consumes them.
async fn filled(
    args: &Args,
    address: &str,
    (kind, prefetch, subject): (Kind, u16, Subject),
    messages: u64,
) -> Result<Measured> {
    let connection = Connection::connect(address, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    let queue = format!("throughput-{:016x}", rand::random::<u64>());
    let name = || ShortString::from(queue.as_str());
    let mut arguments = FieldTable::default();
    let kind = if kind == Kind::Quorum { "quorum" } else { "classic" };
    arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
    channel.queue_declare(name(), QueueDeclareOptions::durable(), arguments).await?;
    publish(&channel, &queue, messages, args.size).await?;
    let output = Command::new(std::env::current_exe()?)
        .args(["--cell", &queue, "--messages", &messages.to_string(), "--prefetch", &prefetch.to_string()])
        .args(["--subjects", subject.to_possible_value().context("no name")?.get_name()])
        .arg("--dir")
        .arg(&args.dir)
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(output.status.success(), "{subject:?} failed: {}", output.status);
    let left = channel
        .queue_declare(name(), QueueDeclareOptions::durable().passive(), FieldTable::default())
        .await?;
    let left = left.message_count();
    channel.queue_delete(name(), QueueDeleteOptions::default()).await?;
    ensure!(left == 0, "{subject:?} left {left} messages");
    serde_json::from_slice(&output.stdout).context("the cell's answer can't be read")
}

async fn publish(channel: &Channel, queue: &str, messages: u64, size: usize) -> Result<()> {
    let payload = vec![b'x'; size];
    for number in 0..messages {
        let properties =
            BasicProperties::default().with_message_id(id_of(number).into()).with_delivery_mode(2);
        let options = BasicPublishOptions::default();
        // The confirmations are waited for together.
        drop(channel.basic_publish("".into(), queue.into(), options, &payload, properties).await?);
        if number % 2_000 == 1_999 {
            channel.wait_for_confirms().await?;
        }
    }
    channel.wait_for_confirms().await?;
    Ok(())
}

async fn cell(args: &Args, address: &str, queue: &str) -> Result<Measured> {
    let witness = Arc::new(Witness::new(args.messages)?);
    let place = tempfile::tempdir_in(&args.dir)?;
    let path = place.path().join("store");
    match args.subjects.first().context("no subject")? {
        Subject::Each => bare(args, address, queue, &witness, 1).await,
        Subject::Many => bare(args, address, queue, &witness, MANY).await,
        Subject::Memory => einmal(args, address, queue, witness, MemoryStore::default()).await,
        Subject::Sled => {
            einmal(args, address, queue, witness, SledStore::open(SledConfig::new(path)?).await?).await
        }
        #[cfg(feature = "fjall")]
        Subject::Fjall => {
            let store = einmal::FjallStore::open(einmal::FjallConfig::new(path)?).await?;
            einmal(args, address, queue, witness, store).await
        }
        #[cfg(not(feature = "fjall"))]
        Subject::Fjall => bail!("fjall needs the feature of that name"),
    }
}

fn measured(witness: &Witness) -> Result<Measured> {
    let (seconds, cpu_seconds) = witness.spent()?;
    Ok(Measured { handled: witness.handled(), unique: witness.unique(), seconds, cpu_seconds })
}

/// The loop that people write.
async fn bare(args: &Args, address: &str, queue: &str, witness: &Witness, at_once: u64) -> Result<Measured> {
    let connection = Connection::connect(address, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    let prefetch = args.prefetch.first().copied().context("no prefetch")?;
    // More at once than there are would never be acknowledged.
    let at_once = at_once.min(prefetch.into());
    channel.basic_qos(prefetch, BasicQosOptions::default()).await?;
    let options = BasicConsumeOptions::default();
    let mut consumer = channel.basic_consume(queue.into(), "".into(), options, FieldTable::default()).await?;
    while witness.handled() < args.messages {
        let delivery = consumer.next().await.context("the consumer ended")??;
        let id = delivery.properties.message_id().as_ref().map_or("", ShortString::as_str);
        witness.handle(id.as_bytes(), &delivery.data);
        let handled = witness.handled();
        if handled.is_multiple_of(at_once) || handled == args.messages {
            delivery.ack(BasicAckOptions { multiple: at_once > 1 }).await?;
        }
    }
    let measured = measured(witness)?;
    // What a quorum queue is told fast, it forgets with its channel.
    tokio::time::sleep(Duration::from_millis(500)).await;
    connection.close(200, "done".into()).await?;
    Ok(measured)
}

async fn einmal(
    args: &Args,
    address: &str,
    queue: &str,
    witness: Arc<Witness>,
    store: impl DedupStore,
) -> Result<Measured> {
    let handling = Arc::clone(&witness);
    let handler = move |context: Context| {
        handling.handle(context.key().id().as_str().as_bytes(), context.payload());
        async { Ok::<_, Failure>(()) }
    };
    let prefetch = args.prefetch.first().copied().context("no prefetch")?;
    let config = AmqpConfig::builder(address, queue).prefetch(prefetch).build()?;
    let worker = Arc::new(AmqpWorker::builder(config).dead_letters(None).build(store, handler)?);
    let shutdown = CancellationToken::new();
    let work = tokio::spawn({
        let (worker, shutdown) = (Arc::clone(&worker), shutdown.clone());
        async move { worker.run(shutdown).await }
    });
    while worker.summary().ran_ok < args.messages {
        ensure!(!work.is_finished(), "the worker ended by itself");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let measured = measured(&witness)?;
    shutdown.cancel();
    work.await??;
    Ok(measured)
}
