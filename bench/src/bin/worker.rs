//! Takes one measurement of the worker with an in-memory source, or of its store without a worker. The `quick`
//! benchmark runs this program several times, and compares the measurements.
//!
//! The handler does nothing, except in the subjects that read JSON. Messages have about 100 bytes and come from six
//! partitions. The measured time includes creating them.

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use clap::{Parser, ValueEnum};
use einmal::claim::{ClaimAnswer, ClaimRequest, SettleAnswer, SettleRequest, Token, Transition};
use einmal::worker::{
    Ack, Adapter, Assignment, Chosen, DurableRetries, Incoming, Lanes, Limits, Worker, WorkerBuilder,
    WorkerConfig,
};
use einmal::{
    Answers, Context, DedupKey, DedupStore, Delivery, Failure, Fingerprint, FjallConfig, FjallStore, Handler,
    IdSource, Identify, InvalidSetting, MemoryStore, MessageId, Policy, Position, Reply, Scope, Settings,
};
use einmal_app::{Json, State, handler};
use einmal_bench::process::{cpu_seconds, resident_kib};
use einmal_bench::tracker::ID_HEADER;
use einmal_bench::{Spread, figures, micros_per_message, now, rate};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

#[derive(Debug, Parser)]
#[command(about = "Measures the worker with an in-memory source, or its store without a worker")]
struct Args {
    figure: Figure,
    store: Store,
    subject: Subject,
    #[arg(long, default_value_t = 300_000)]
    messages: u64,
    /// The number of record keys, for `rate` and `drain`. By default, messages have no key.
    #[arg(long)]
    keys: Option<NonZeroU64>,
    /// Order by record key instead of by partition.
    #[arg(long, requires = "keys")]
    by_key: bool,
    /// Turn on durable retries. `drain` always has them.
    #[arg(long)]
    durable_retries: bool,
    /// The directory for the store. It must be on a real disk.
    #[arg(long, default_value_os_t = einmal_bench::scratch_dir())]
    dir: PathBuf,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Figure {
    /// Messages per second.
    Rate,
    /// The median latency in microseconds, with one message in flight at a time.
    Latency,
    /// The memory per message that waits for a handler, excluding its payload.
    Bytes,
    /// Messages per second, from the start of a worker until no failed message waits in the store.
    Drain,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Store {
    Memory,
    Fjall,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Subject {
    /// The store without a worker.
    Alone,
    /// A minimal loop that receives, hashes, claims and completes messages, without a handler, leases or limits.
    Loop,
    /// A worker with one lane per partition.
    Ordered,
    /// A worker without lanes.
    Unordered,
    /// An ordered worker with a batch handler.
    Batches,
    /// An ordered worker whose handler takes a `Context`, decodes JSON and reads shared state.
    Plain,
    /// The same handler, written with extractors.
    Extractors,
    /// The handler with extractors, for messages whose ID is in their JSON.
    IdAt,
}

/// Returns the payload of the message with the given number.
type Payload = fn(u64) -> Bytes;

const OPAQUE_PAYLOAD: Payload = |_| Bytes::from_static(&[b'x'; 100]);
const JSON_PAYLOAD: Payload = |_| Bytes::from_static(PAYMENT);
const JSON_PAYLOAD_WITH_ID: Payload = |number| {
    format!(r#"{{"id":"m-{number}","account":4711,"cents":1250,"currency":"EUR","reference":"invoice 2026-000123"}}"#).into()
};
const PAYMENT: &[u8] =
    br#"{"account":4711,"cents":1250,"currency":"EUR","reference":"invoice 2026-000123 of the 1st of March"}"#;

#[derive(serde::Deserialize)]
struct Payment {
    cents: u64,
}

async fn add_with_extractors(
    Json(payment): Json<Payment>,
    State(total): State<Arc<AtomicU64>>,
) -> Result<()> {
    total.fetch_add(payment.cents, Ordering::Relaxed);
    Ok(())
}

struct Add(Arc<AtomicU64>);

#[async_trait::async_trait]
impl Handler for Add {
    async fn handle(&self, context: Context) -> Result<Reply, Failure> {
        self.0.fetch_add(context.json::<Payment>()?.cents, Ordering::Relaxed);
        Ok(Reply::none())
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    std::fs::create_dir_all(&args.dir)?;
    let dir = tempfile::tempdir_in(&args.dir)?;
    let value = match args.store {
        Store::Memory => measure(&args, MemoryStore::default()).await?,
        Store::Fjall => {
            let store = FjallStore::open(FjallConfig::new(dir.path().join("store"))?).await?;
            let value = measure(&args, store.clone()).await?;
            store.close().await?;
            value
        }
    };
    let name = format!("{:?} {:?} {:?}", args.figure, args.store, args.subject).to_lowercase();
    println!(
        "{name}: {value:.0}; {:.1} µs of CPU per message",
        micros_per_message(args.messages, cpu_seconds())
    );
    figures::record(&name, value)
}

async fn measure(args: &Args, store: impl DedupStore + Clone) -> Result<f64> {
    let (builder, count) = (builder(args), args.messages);
    let no_op = |_: Context| async { Ok::<(), Failure>(()) };
    match (args.figure, args.subject) {
        (Figure::Rate, Subject::Alone) => store_rate(&store, count).await,
        (Figure::Rate, Subject::Loop) => loop_rate(Arc::new(store), count).await,
        (Figure::Rate, Subject::Plain) => {
            worker_rate(&builder.build(store, Add(Arc::default()))?, args, JSON_PAYLOAD).await
        }
        (Figure::Rate, Subject::Extractors) => {
            let add = handler(add_with_extractors).with_state(Arc::<AtomicU64>::default());
            worker_rate(&builder.build(store, add)?, args, JSON_PAYLOAD).await
        }
        (Figure::Rate, Subject::IdAt) => {
            let add = handler(add_with_extractors).with_state(Arc::<AtomicU64>::default());
            let identify = Identify::new([IdSource::json_pointer("/id")]).strict_json();
            worker_rate(&builder.identify(identify).build(store, add)?, args, JSON_PAYLOAD_WITH_ID).await
        }
        (Figure::Rate, Subject::Batches) => {
            let no_op = |batch: Vec<Context>| async move {
                Ok::<Answers, Failure>(batch.iter().map(|_| Ok(Reply::none())).collect())
            };
            worker_rate(&builder.build_batch(store, no_op)?, args, OPAQUE_PAYLOAD).await
        }
        (Figure::Rate, _) => worker_rate(&builder.build(store, no_op)?, args, OPAQUE_PAYLOAD).await,
        (
            _,
            Subject::Alone
            | Subject::Loop
            | Subject::Plain
            | Subject::Extractors
            | Subject::IdAt
            | Subject::Batches,
        ) => {
            bail!("only the rate can be measured for this subject")
        }
        (Figure::Latency, _) => latency(builder.build(store, no_op)?, count).await,
        (Figure::Bytes, _) => {
            let limits = Limits { deliveries: usize::try_from(count)?, ..Limits::default() };
            let never_returns = |_: Context| std::future::pending::<Result<(), Failure>>();
            bytes(builder.limits(limits).build(store, never_returns)?, count).await
        }
        (Figure::Drain, _) => {
            let (builder, began) = (builder.durable_retries(DurableRetries::default()), now());
            let fails = |_: Context| async { Err::<(), _>(Failure::retry("a bug")) };
            let source = source(count, args.keys, OPAQUE_PAYLOAD);
            builder.clone().build(store.clone(), fails)?.run(source, CancellationToken::new()).await?;
            println!("moved {count} messages into the store in {:.1?}", began.elapsed());
            drain_rate(&builder.build(store.clone(), no_op)?, &store, count).await
        }
    }
}

/// The adapter of the in-memory source.
#[derive(Clone)]
struct InMemory;

impl Adapter for InMemory {
    type Letters = ();
    type Worker = Worker;
    type Error = InvalidSetting;

    fn scope(&self) -> &'static str {
        "worker"
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Worker, InvalidSetting> {
        worker(chosen.settings)
    }
}

fn builder(args: &Args) -> WorkerBuilder<InMemory> {
    let lanes = if args.subject == Subject::Unordered { Lanes::None } else { Lanes::Partition };
    let builder = WorkerBuilder::new(InMemory, WorkerConfig { lanes, ..WorkerConfig::default() })
        .identify(Identify::new([IdSource::header(ID_HEADER)]))
        .durable_retries(args.durable_retries.then(DurableRetries::default));
    if args.by_key { builder.order_by_key() } else { builder }
}

/// Claims a batch of new keys, and completes them.
async fn claim_and_complete(
    store: &impl DedupStore,
    scope: &Scope,
    ids: Vec<(MessageId, Option<Fingerprint>)>,
) -> Result<()> {
    let rules = Policy::default().rules();
    let mut claims = Vec::with_capacity(ids.len());
    for (id, fingerprint) in ids {
        let key = DedupKey::new(scope.clone(), id);
        claims.push(ClaimRequest {
            key,
            token: Token::random(),
            fingerprint,
            rules,
            started: true,
            group: None,
        });
    }
    let mut completions = Vec::with_capacity(claims.len());
    for response in store.claim_many(claims).await {
        let ClaimAnswer::Acquired(claim) = response? else { bail!("a new key was not acquired") };
        completions.push(SettleRequest { claim, verb: Transition::Complete { result: None }, group: None });
    }
    let responses = store.settle_many(completions).await;
    ensure!(
        responses.iter().all(|response| matches!(response, Ok(SettleAnswer::Applied(_)))),
        "an outcome was not stored"
    );
    Ok(())
}

/// Calls the store directly with four concurrent batches of 128, as a worker could.
async fn store_rate(store: &impl DedupStore, count: u64) -> Result<f64> {
    let (scope, next, began) = (Scope::new("alone")?, AtomicU64::new(0), now());
    let caller = async || loop {
        let first = next.fetch_add(128, Ordering::Relaxed);
        if first >= count {
            return anyhow::Ok(());
        }
        let ids =
            (first..count.min(first + 128)).map(|number| Ok((MessageId::new(format!("m-{number}"))?, None)));
        claim_and_complete(store, &scope, ids.collect::<Result<_>>()?).await?;
    };
    tokio::try_join!(caller(), caller(), caller(), caller())?;
    Ok(rate(count, began.elapsed().as_secs_f64()))
}

/// An acknowledgement that can notify the sender when its message is settled.
struct NotifyingAck(Option<oneshot::Sender<()>>);

impl Ack for NotifyingAck {
    fn settle(self) {
        let _ = self.0.map(|notify| notify.send(()));
    }
}

fn message(number: u64, key: Option<u64>, payload: Payload, ack: NotifyingAck) -> Incoming<NotifyingAck> {
    let position = Position::in_log("t", (key.unwrap_or(number) % 6) as i32, number.cast_signed());
    let delivery = Delivery::new(position, Some(payload(number)))
        .with_key(key.map(|key| Bytes::copy_from_slice(&key.to_be_bytes())))
        .with_headers(vec![(ID_HEADER.into(), Some(format!("m-{number}").into()))]);
    Incoming { delivery, assignment: Assignment::default(), ack }
}

fn source(count: u64, keys: Option<NonZeroU64>, payload: Payload) -> mpsc::Receiver<Incoming<NotifyingAck>> {
    let (sender, source) = mpsc::channel(4096);
    tokio::spawn(async move {
        for number in 0..count {
            let _ = sender
                .send(message(number, keys.map(|keys| number % keys), payload, NotifyingAck(None)))
                .await;
        }
    });
    source
}

/// Measures [`Subject::Loop`]. Eight tasks with batches of up to 128 have as many messages in flight as a worker has.
async fn loop_rate(store: Arc<impl DedupStore>, count: u64) -> Result<f64> {
    let (source, began) = (Arc::new(Mutex::new(source(count, None, OPAQUE_PAYLOAD))), now());
    let mut tasks = JoinSet::new();
    for _ in 0..8 {
        let (store, source, scope) = (Arc::clone(&store), Arc::clone(&source), Scope::new("loop")?);
        tasks.spawn(async move {
            let mut arrived = Vec::new();
            while source.lock().await.recv_many(&mut arrived, 128).await > 0 {
                let mut ids = Vec::with_capacity(arrived.len());
                for Incoming { delivery, .. } in &arrived {
                    let id = MessageId::from_bytes(
                        delivery.header(ID_HEADER).flatten().next().context("a message has no ID")?,
                    )?;
                    ids.push((id, Some(Fingerprint::raw(delivery.payload().map(AsRef::as_ref)))));
                }
                claim_and_complete(&store, &scope, ids).await?;
                arrived.clear();
            }
            anyhow::Ok(())
        });
    }
    tasks.join_all().await.into_iter().collect::<Result<()>>()?;
    Ok(rate(count, began.elapsed().as_secs_f64()))
}

async fn worker_rate(worker: &Worker, args: &Args, payload: Payload) -> Result<f64> {
    let (count, began) = (args.messages, now());
    let summary = worker.run(source(count, args.keys, payload), CancellationToken::new()).await?;
    ensure!(summary.ran_ok == count, "{summary:?}");
    Ok(rate(count, began.elapsed().as_secs_f64()))
}

async fn drain_rate(worker: &Worker, store: &impl DedupStore, count: u64) -> Result<f64> {
    let queue = store.queue().context("the store has no queue")?;
    let waiting = async || anyhow::Ok(queue.look().await?.iter().map(|counts| counts.waiting).sum::<u64>());
    ensure!(waiting().await? == count, "not all messages are waiting");
    let (_sender, idle_source) = mpsc::channel::<Incoming<NotifyingAck>>(1);
    let (shutdown, began) = (CancellationToken::new(), now());
    let drained = async {
        while waiting().await? > 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        shutdown.cancel();
        anyhow::Ok(began.elapsed())
    };
    let run = async { Ok(worker.run(idle_source, shutdown.clone()).await?) };
    let (summary, elapsed) = tokio::try_join!(run, drained)?;
    ensure!(summary.ran_ok == count, "{summary:?}");
    Ok(rate(count, elapsed.as_secs_f64()))
}

async fn latency(worker: Worker, count: u64) -> Result<f64> {
    let (sender, source) = mpsc::channel(1);
    tokio::spawn(async move { worker.run(source, CancellationToken::new()).await });
    let mut times = Vec::new();
    for number in 0..count {
        let (began, (notify, settled)) = (now(), oneshot::channel());
        let _ = sender.send(message(number, None, OPAQUE_PAYLOAD, NotifyingAck(Some(notify)))).await;
        settled.await.context("a message was not settled")?;
        times.push(began.elapsed().as_secs_f64() * 1e6);
    }
    Ok(Spread::new(times).context("no messages")?.median)
}

/// Returns the resident bytes per message, once `count` messages are in flight in a handler that never returns.
async fn bytes(worker: Worker, count: u64) -> Result<f64> {
    let resident = || resident_kib().context("this system does not report a process's memory usage");
    let (before, worker) = (resident()?, Arc::new(worker));
    let running = Arc::clone(&worker);
    tokio::spawn(
        async move { running.run(source(count, None, OPAQUE_PAYLOAD), CancellationToken::new()).await },
    );
    while worker.summary().in_flight < count {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // `rate` serves as a plain division here.
    Ok(rate(resident()?.saturating_sub(before) * 1024, rate(count, 1.0)))
}
