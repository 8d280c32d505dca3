//! Compares a worker on NATS or SQS with a loop on the broker's bare client.
//!
//! - Each measurement consumes a pre-filled queue, with a new connection and store. The consumers under test
//!   ("subjects") rotate, and are compared within each round. A first round warms up the server and is not counted.
//! - All subjects run the same handler. Einmal also hashes the payload, claims and stores the ID, and tracks deadlines.
//! - Time is measured from the first handled message until the broker reports that all are acknowledged.
//! - The benchmark fails unless every message was handled exactly once.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::ValueEnum;
use einmal::worker::pull::{PullAdapter, PullWorker};
use einmal::{Context, Failure, FjallConfig, FjallStore, InvalidSetting, MemoryStore, SledConfig, SledStore};
use tokio_util::sync::CancellationToken;

use crate::tracker::Tracker;
use crate::{format_spread, micros_per_message, rate};

/// The options of both benchmarks.
#[derive(Debug, clap::Parser)]
#[command(about = "Measures Einmal's throughput, compared with the broker's bare client")]
pub struct Args {
    /// The number of messages in a measurement. By default, the benchmark takes about a minute.
    #[arg(long)]
    pub messages: Option<u64>,
    /// The payload size in bytes.
    #[arg(long, default_value_t = 100)]
    pub size: usize,
    /// The number of rounds over which medians and ranges are taken.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// The consumers to measure.
    #[arg(long, value_delimiter = ',', default_value = "bare,memory,fjall")]
    subjects: Vec<Subject>,
    /// The directory for the stores. It must be on a real disk.
    #[arg(long, default_value_os_t = crate::scratch_dir())]
    dir: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Subject {
    /// The bare client, without deduplication.
    Bare,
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
            Self::Bare => "bare client",
            Self::Memory => "Einmal, memory",
            Self::Sled => "Einmal, sled, durable against power loss",
            Self::Fjall => "Einmal, fjall, durable against power loss",
        }
    }
}

/// A filled queue for one measurement.
#[async_trait::async_trait]
pub trait Queue: Send + Sync + 'static {
    /// The adapter's configuration.
    type Config: PullAdapter<Worker = PullWorker<Self::Config>, Error = InvalidSetting> + Send + Sync;

    /// Returns the configuration of a worker.
    ///
    /// # Errors
    /// Fails if a setting is invalid.
    fn config(&self) -> Result<Self::Config, InvalidSetting>;
    /// Handles and acknowledges messages with the bare client, until the future is dropped.
    async fn consume_bare(&self, tracker: Arc<Tracker>) -> Result<()>;
    /// Returns whether the broker has the acknowledgements of all messages.
    async fn is_settled(&self) -> Result<bool>;
    /// Deletes the queue.
    async fn delete(&self) -> Result<()>;
}

/// Runs the rounds and prints the table. `fill` returns a new queue that holds `messages` messages.
///
/// # Errors
/// Fails if the broker or a consumer fails, or a message was not handled exactly once.
pub async fn run<Q: Queue>(args: &Args, messages: u64, fill: impl AsyncFn() -> Result<Q>) -> Result<()> {
    std::fs::create_dir_all(&args.dir)?;
    let mut results: BTreeMap<Subject, Vec<(f64, f64)>> = BTreeMap::new();
    for round in 0..=args.rounds {
        for &subject in args.subjects.iter().cycle().skip(round).take(args.subjects.len()) {
            let queue = Arc::new(fill().await?);
            let (seconds, cpu) =
                Box::pin(measure(args, subject, &queue, messages)).await.context(subject.label())?;
            queue.delete().await?;
            let per_second = rate(messages, seconds);
            eprintln!("round {round}, {}: {per_second:.0}/s, {cpu:.2} s of CPU", subject.label());
            if round > 0 {
                results.entry(subject).or_default().push((per_second, micros_per_message(messages, cpu)));
            }
        }
    }
    println!("{messages} messages of {} bytes, {} rounds\n", args.size, args.rounds);
    println!("| consumer | messages per second | ÷ bare client | µs of the consumer's CPU per message |");
    println!("|---|---|---|---|");
    for (subject, rounds) in &results {
        let bare = results.get(&Subject::Bare).into_iter().flatten();
        let ratio = format_spread(rounds.iter().zip(bare).map(|((rate, _), (bare, _))| rate / bare), 2);
        let rate = format_spread(rounds.iter().map(|(rate, _)| *rate), 0);
        let cpu = format_spread(rounds.iter().map(|(_, cpu)| *cpu), 1);
        println!("| {} | {rate} | {ratio} | {cpu} |", subject.label());
    }
    Ok(())
}

/// Returns the wall-clock time and the CPU time that `subject` takes to consume the queue, in seconds.
async fn measure(
    args: &Args,
    subject: Subject,
    queue: &Arc<impl Queue>,
    messages: u64,
) -> Result<(f64, f64)> {
    let (tracker, dir) = (Arc::new(Tracker::new(messages)?), tempfile::tempdir_in(&args.dir)?);
    let (handling, path) = (Arc::clone(&tracker), dir.path().join("store"));
    let handler = move |context: Context| {
        handling.handle(context.key().id().as_str().as_bytes(), context.payload());
        async { Ok::<_, Failure>(()) }
    };
    let builder = PullWorker::builder(queue.config()?).dead_letters(None);
    let worker = match subject {
        Subject::Bare => None,
        Subject::Memory => Some(builder.build(MemoryStore::default(), handler)?),
        Subject::Sled => Some(builder.build(SledStore::open(SledConfig::new(path)?).await?, handler)?),
        Subject::Fjall => Some(builder.build(FjallStore::open(FjallConfig::new(path)?).await?, handler)?),
    };
    let shutdown = CancellationToken::new();
    let work = tokio::spawn({
        let (queue, tracker, shutdown) = (Arc::clone(queue), Arc::clone(&tracker), shutdown.clone());
        async move {
            match worker {
                Some(worker) => Ok(worker.run(shutdown).await.map(drop)?),
                None => shutdown.run_until_cancelled(queue.consume_bare(tracker)).await.unwrap_or(Ok(())),
            }
        }
    });
    while tracker.handled() < messages || !queue.is_settled().await? {
        if work.is_finished() {
            bail!("the consumer stopped unexpectedly: {:?}", work.await?);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let elapsed = tracker.elapsed()?;
    shutdown.cancel();
    work.await??;
    tracker.ensure_handled_once(messages)?;
    Ok(elapsed)
}
