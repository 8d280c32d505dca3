//! Measures the outbox end to end: from the commit in fjall or PostgreSQL, through one relay with its defaults, to
//! Kafka's confirmation.
//!
//! Messages have 100 bytes and 10,000 ordering keys, and the topic has six partitions. Every measurement uses a new
//! store, and the stores alternate.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use clap::{Parser, ValueEnum};
use einmal::outbox::{Bound, Message, Outbox, Sender};
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Relay, Undelivered};
use einmal::store::queue::EntryId;
use einmal::{Answer, DedupKey, DedupStore, FjallConfig, FjallStore, Idempotent, MessageId, Scope, Settings};
use einmal_bench::postgres::Server;
use einmal_bench::{format_spread, kafka, now, rate};
use einmal_kafka::KafkaDestination;
use einmal_services::Service;
use einmal_services::postgres::drop_schema_sql;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

const ORDERING_KEYS: u64 = 10_000;
const DESTINATION: &str = "out";

#[derive(Debug, Parser)]
#[command(
    about = "Measures the throughput and latency of the outbox, from the commit to Kafka's confirmation"
)]
struct Args {
    /// The number of messages in a throughput measurement.
    #[arg(long, default_value_t = 200_000)]
    messages: u64,
    /// The number of rounds over which medians and ranges are taken.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Measure only these figures.
    #[arg(long, value_delimiter = ',', default_value = "rate,latency")]
    only: Vec<Figure>,
    /// Measure only these stores.
    #[arg(long, value_delimiter = ',', default_value = "fjall,postgres")]
    stores: Vec<Store>,
    /// The directory for the stores. It must be on a real disk.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Figure {
    /// Messages per second, while four writers store 100 messages per commit.
    Rate,
    /// The p99 latency at 1,000 commits per second.
    Latency,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Store {
    Fjall,
    Postgres,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let brokers =
        Service::Kafka.address().context("no Kafka broker is set: run `cargo xtask bench outbox`")?;
    let server = Server::start(&args.dir)?;
    // The topic only has to exist, but `create_topic` requires at least one message.
    let spec = kafka::TopicSpec { messages: 1, partitions: 6, compression: "none" };
    let topic = kafka::create_topic(&spec, &brokers, |number| kafka::Record::numbered(number, 100))?;
    let result = tokio::runtime::Runtime::new()?.block_on(compare_stores(&args, &server, &brokers, &topic));
    result.and(kafka::delete_topic(&brokers, &topic))
}

/// Runs all rounds, and prints the table.
async fn compare_stores(args: &Args, server: &Server, brokers: &str, topic: &str) -> Result<()> {
    let mut results: BTreeMap<(Store, Figure), Vec<f64>> = BTreeMap::new();
    for round in 0..args.rounds {
        for &store in &args.stores {
            for &figure in &args.only {
                let destination = KafkaDestination::new(kafka::client_config(brokers), topic)?;
                let value = match store {
                    Store::Fjall => {
                        let dir = tempfile::tempdir_in(&args.dir)?;
                        let store = FjallStore::open(FjallConfig::new(dir.path())?).await?;
                        measure(args, figure, [store.clone(), store], destination).await?
                    }
                    Store::Postgres => {
                        let client = server.client().await?;
                        client.batch_execute(&drop_schema_sql("einmal")).await?;
                        client.batch_execute("CHECKPOINT").await?;
                        // With separate handles, commits do not wake the relay, as if it ran in another process.
                        measure(args, figure, [server.store().await?, server.store().await?], destination)
                            .await?
                    }
                };
                eprintln!("round {round}, {store:?}, {figure:?}: {value:.0}");
                results.entry((store, figure)).or_default().push(value);
            }
        }
    }
    println!("{}\n\n| store | | median [lowest to highest] |\n|---|---|---|", server.describe().await?);
    for ((store, figure), values) in results {
        let label = if figure == Figure::Rate { "messages per second" } else { "p99 latency, ms" };
        println!("| {store:?} | {label} | {} |", format_spread(values, 0));
    }
    Ok(())
}

async fn measure<S: DedupStore>(
    args: &Args,
    figure: Figure,
    [writer_store, relay_store]: [S; 2],
    destination: KafkaDestination,
) -> Result<f64> {
    let unlimited = Bound { messages: u64::MAX, bytes: u64::MAX };
    let outbox = Outbox::new([DESTINATION]).destination(DESTINATION, unlimited).total(unlimited);
    let writer =
        Idempotent::without_handler(writer_store, Settings::new(Scope::new("bench")?).outbox(outbox))?;
    match figure {
        Figure::Rate => Box::pin(throughput(&writer, relay_store, destination, args.messages)).await,
        Figure::Latency => Box::pin(p99_latency(&writer, relay_store, destination)).await,
    }
}

/// Returns the messages per second from the first commit to the last confirmation.
async fn throughput<S: DedupStore>(
    writer: &Idempotent<S>,
    store: S,
    destination: KafkaDestination,
    count: u64,
) -> Result<f64> {
    with_relay(store, destination, async |relay| {
        let began = now();
        let commits = (0..count).step_by(100).map(|first| send(writer, first..count.min(first + 100)));
        let writers = stream::iter(commits).buffer_unordered(4).try_for_each(async |_| Ok(()));
        let ((), ended) = tokio::try_join!(writers, wait_until_confirmed(relay, count))?;
        Ok(rate(count, (ended - began).as_secs_f64()))
    })
    .await
}

/// Returns the p99 of the time from commit to confirmation in milliseconds. It is measured over ten seconds, after
/// a warm-up of two seconds in which the clients connect.
async fn p99_latency<S: DedupStore>(
    writer: &Idempotent<S>,
    store: S,
    kafka: KafkaDestination,
) -> Result<f64> {
    const WARM_UP: u64 = 2_000;
    const TOTAL: u64 = WARM_UP + 10_000;
    let destination = Arc::new(TimedDestination { kafka, confirmed_at: Mutex::default() });
    let commits = with_relay(store, Arc::clone(&destination), async |relay| {
        let (mut ticks, mut commits) = (tokio::time::interval(Duration::from_millis(1)), JoinSet::new());
        for number in 0..TOTAL {
            ticks.tick().await;
            let writer = writer.clone();
            commits
                .spawn(async move { anyhow::Ok((number, send(&writer, number..number + 1).await?, now())) });
        }
        let commits = commits.join_all().await.into_iter().collect::<Result<Vec<_>>>()?;
        wait_until_confirmed(relay, TOTAL).await.map(|_| commits)
    });
    let (commits, mut latencies) = (commits.await?, Vec::new());
    let confirmed_at = destination.confirmed_at.lock().unwrap_or_else(PoisonError::into_inner);
    for (_, ids, committed_at) in commits.iter().filter(|(number, ..)| *number >= WARM_UP) {
        let confirmed =
            ids.first().and_then(|id| confirmed_at.get(id)).context("a message was not confirmed")?;
        latencies.push(confirmed.saturating_duration_since(*committed_at));
    }
    latencies.sort_unstable();
    Ok(latencies.get(latencies.len() * 99 / 100).context("no message was measured")?.as_secs_f64() * 1e3)
}

/// A Kafka destination that records when each message was first confirmed.
struct TimedDestination {
    kafka: KafkaDestination,
    confirmed_at: Mutex<HashMap<EntryId, Instant>>,
}

#[async_trait]
impl Destination for TimedDestination {
    fn policy(&self) -> DeliveryPolicy {
        self.kafka.policy()
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        self.kafka.deliver(message).await?;
        self.confirmed_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(message.id())
            .or_insert_with(now);
        Ok(())
    }
}

/// Runs a relay until `work` has finished.
async fn with_relay<T>(
    store: impl DedupStore,
    destination: impl Destination,
    work: impl AsyncFnOnce(&Relay) -> Result<T>,
) -> Result<T> {
    let relay = Relay::builder(store).destination(DESTINATION, destination).build()?;
    let shutdown = CancellationToken::new();
    let work = async {
        let _stop_relay = shutdown.drop_guard_ref();
        work(&relay).await
    };
    let (relay_result, value) = tokio::join!(relay.run(shutdown.clone()), work);
    relay_result.map_err(Into::into).and(value)
}

/// Waits until Kafka has confirmed `count` messages, and returns that time.
async fn wait_until_confirmed(relay: &Relay, count: u64) -> Result<Instant> {
    let (mut last, mut progress_at) = (0, now());
    loop {
        let sent = relay.summary().first().context("the relay has no destination")?.sent;
        if sent >= count {
            return Ok(now());
        }
        if std::mem::replace(&mut last, sent) != sent {
            progress_at = now();
        }
        let is_stalled = progress_at.elapsed() >= 2 * kafka::REQUEST_TIMEOUT;
        ensure!(!is_stalled, "the relay is stalled after {sent} messages: {:?}", relay.health().read());
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Commits one operation that sends the messages with these numbers, and returns their IDs.
async fn send(writer: &Idempotent<impl DedupStore>, numbers: Range<u64>) -> Result<Vec<EntryId>> {
    let key = DedupKey::new(Scope::new("bench")?, MessageId::new(numbers.start.to_string())?);
    let message = |number: u64| {
        Message::to(DESTINATION).in_order_of((number % ORDERING_KEYS).to_string()).payload(&[b'x'; 100][..])
    };
    let mut ids = Vec::new();
    let work = |sender: Sender| {
        let sent = numbers.map(|number| sender.send(message(number))).collect::<Result<_, _>>();
        std::future::ready(sent.map(|sent| ids = sent))
    };
    ensure!(writer.run_sending(&key, None, work).await? == Answer::Ran(()), "the operation did not run");
    Ok(ids)
}
