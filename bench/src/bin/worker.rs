//! One measurement of the worker over a source in memory, or of its store alone. `quick` compares them.
//!
//! The handler does nothing. Messages have 100 bytes and come from six partitions. Making them is a part of the time.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use clap::{Parser, ValueEnum};
use einmal::claim::{ClaimAnswer, ClaimRequest, SettleAnswer, SettleRequest, Token, Verb};
use einmal::worker::{Ack, Assignment, Incoming, Lanes, Limits, Worker, WorkerConfig};
use einmal::{
    Context, DedupKey, DedupStore, Delivery, Failure, Fingerprint, FjallConfig, FjallStore, Handler,
    IdSource, Idempotent, Identify, MemoryStore, MessageId, Policy, Position, Scope, Settings,
};
use einmal_bench::process::{cpu, memory};
use einmal_bench::witness::ID;
use einmal_bench::{Spread, figures, now, rate};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

#[derive(Debug, Parser)]
#[command(about = "The worker over a source in memory, or its store alone")]
struct Args {
    figure: Figure,
    store: Store,
    subject: Subject,
    #[arg(long, default_value_t = 300_000)]
    messages: u64,
    /// Where the store lies. It must be on a disk.
    #[arg(long, default_value_os_t = einmal_bench::scratch())]
    dir: PathBuf,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Figure {
    /// Messages a second.
    Rate,
    /// Microseconds of one message at a time: the median.
    Latency,
    /// Bytes for each message that waits for a handler, beside its payload.
    Bytes,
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
    /// The least that any worker must do: take messages in, hash them, claim and complete. No handler, lease or bound.
    Loop,
    Ordered,
    Unordered,
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    std::fs::create_dir_all(&args.dir)?;
    let place = tempfile::tempdir_in(&args.dir)?;
    let value = match args.store {
        Store::Memory => measure(&args, MemoryStore::default()).await?,
        Store::Fjall => {
            let store = FjallStore::open(FjallConfig::new(place.path().join("store"))?).await?;
            let value = measure(&args, store.clone()).await?;
            store.close().await?;
            value
        }
    };
    let name = format!("{:?} {:?} {:?}", args.figure, args.store, args.subject).to_lowercase();
    println!(
        "{name}: {value:.0}; {:.1} µs of CPU a message",
        1e6 / rate(args.messages, cpu().unwrap_or_default())
    );
    figures::note(&name, value)
}

async fn measure(args: &Args, store: impl DedupStore) -> Result<f64> {
    let lanes = if args.subject == Subject::Ordered { Lanes::Partition } else { Lanes::None };
    let (config, count) = (WorkerConfig { lanes, ..WorkerConfig::default() }, args.messages);
    let nothing = |_: Context| async { Ok::<(), Failure>(()) };
    match (args.figure, args.subject) {
        (Figure::Rate, Subject::Alone) => rate_alone(&store, count).await,
        (Figure::Rate, Subject::Loop) => rate_of_loop(Arc::new(store), count).await,
        (Figure::Rate, _) => rate_of(&worker(store, nothing, config)?, count).await,
        (_, Subject::Alone | Subject::Loop) => bail!("only a worker has this figure"),
        (Figure::Latency, _) => latency(worker(store, nothing, config)?, count).await,
        (Figure::Bytes, _) => {
            let limits = Limits { deliveries: usize::try_from(count)?, ..Limits::default() };
            let endless = |_: Context| std::future::pending::<Result<(), Failure>>();
            bytes(worker(store, endless, WorkerConfig { limits, ..config })?, count).await
        }
    }
}

fn worker(store: impl DedupStore, handler: impl Handler, config: WorkerConfig) -> Result<Worker> {
    let settings = Settings::new(Scope::new("worker")?).identify(Identify::new([IdSource::header(ID)]));
    Ok(Worker::new(&Idempotent::new(store, handler, settings)?, config)?)
}

/// Claims and completes.
async fn batch(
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
    for answer in store.claim_many(claims).await {
        let ClaimAnswer::Acquired(claim) = answer? else { bail!("a new key was not acquired") };
        completions.push(SettleRequest { claim, verb: Verb::Complete { result: None }, group: None });
    }
    let answers = store.settle_many(completions).await;
    ensure!(
        answers.iter().all(|answer| matches!(answer, Ok(SettleAnswer::Applied(_)))),
        "an outcome was not stored"
    );
    Ok(())
}

/// Four batches of 128 are under way, as a worker could have them.
async fn rate_alone(store: &impl DedupStore, count: u64) -> Result<f64> {
    let (scope, next, began) = (Scope::new("alone")?, AtomicU64::new(0), now());
    let one = async || loop {
        let first = next.fetch_add(128, Ordering::Relaxed);
        if first >= count {
            return anyhow::Ok(());
        }
        let ids =
            (first..count.min(first + 128)).map(|number| Ok((MessageId::new(format!("m-{number}"))?, None)));
        batch(store, &scope, ids.collect::<Result<_>>()?).await?;
    };
    tokio::try_join!(one(), one(), one(), one())?;
    Ok(rate(count, began.elapsed().as_secs_f64()))
}

struct Told(Option<oneshot::Sender<()>>);

impl Ack for Told {
    fn settle(self) {
        let _ = self.0.map(|told| told.send(()));
    }
}

fn message(number: u64, ack: Told) -> Incoming<Told> {
    let position = Position::in_log("t", (number % 6) as i32, number.cast_signed());
    let delivery = Delivery::new(position, Some(Bytes::from_static(&[b'x'; 100])))
        .with_headers(vec![(ID.into(), Some(format!("m-{number}").into()))]);
    Incoming { delivery, assignment: Assignment::default(), ack }
}

fn source(count: u64) -> mpsc::Receiver<Incoming<Told>> {
    let (sender, source) = mpsc::channel(4096);
    tokio::spawn(async move {
        for number in 0..count {
            let _ = sender.send(message(number, Told(None))).await;
        }
    });
    source
}

/// Eight tasks with batches of up to 128: as many in flight as a worker has.
async fn rate_of_loop(store: Arc<impl DedupStore>, count: u64) -> Result<f64> {
    let (source, began) = (Arc::new(Mutex::new(source(count))), now());
    let mut tasks = JoinSet::new();
    for _ in 0..8 {
        let (store, source, scope) = (Arc::clone(&store), Arc::clone(&source), Scope::new("loop")?);
        tasks.spawn(async move {
            let mut arrived = Vec::new();
            while source.lock().await.recv_many(&mut arrived, 128).await > 0 {
                let mut ids = Vec::with_capacity(arrived.len());
                for Incoming { delivery, .. } in &arrived {
                    let id = MessageId::from_bytes(delivery.header(ID).flatten().next().context("no id")?)?;
                    ids.push((id, Some(Fingerprint::raw(delivery.payload().map(AsRef::as_ref)))));
                }
                batch(&store, &scope, ids).await?;
                arrived.clear();
            }
            anyhow::Ok(())
        });
    }
    tasks.join_all().await.into_iter().collect::<Result<()>>()?;
    Ok(rate(count, began.elapsed().as_secs_f64()))
}

async fn rate_of(worker: &Worker, count: u64) -> Result<f64> {
    let began = now();
    let summary = worker.run(source(count), CancellationToken::new()).await?;
    ensure!(summary.ran_ok == count, "{summary:?}");
    Ok(rate(count, began.elapsed().as_secs_f64()))
}

async fn latency(worker: Worker, count: u64) -> Result<f64> {
    let (sender, source) = mpsc::channel(1);
    tokio::spawn(async move { worker.run(source, CancellationToken::new()).await });
    let mut times = Vec::new();
    for number in 0..count {
        let (began, (told, settled)) = (now(), oneshot::channel());
        let _ = sender.send(message(number, Told(Some(told)))).await;
        settled.await.context("a message was not settled")?;
        times.push(began.elapsed().as_secs_f64() * 1e6);
    }
    Ok(Spread::of(times).context("no messages")?.median)
}

async fn bytes(worker: Worker, count: u64) -> Result<f64> {
    let resident = || memory("VmRSS").context("this system does not tell a process its memory");
    let (before, worker) = (resident()?, Arc::new(worker));
    let running = Arc::clone(&worker);
    tokio::spawn(async move { running.run(source(count), CancellationToken::new()).await });
    while worker.summary().in_flight < count {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(rate(resident()?.saturating_sub(before) * 1024, rate(count, 1.0)))
}
