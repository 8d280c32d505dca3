//! The `run` command, which opens the store, builds the worker around the handler, and runs it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal::worker::{Lanes, Limits, Worker, WorkerConfig};
use einmal::{IdSource, Idempotent, Identify, Policy, Scope, Settings, SledConfig, SledStore};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use crate::dead_letters::{self, DeadLetterFile};
use crate::forward::Forward;
use crate::gateway::Gateway;
use crate::settings::Args;
use crate::signals;

const HOUR: Duration = Duration::from_secs(3600);
/// The size of the store's cache. It can be small, because most events are new, and each reads only its sensor's
/// totals.
const CACHE_BYTES: u64 = 2 << 20;
/// Limits the messages in flight and the concurrent handlers, to keep memory usage low.
const LIMITS: Limits = Limits { deliveries: 256, bytes: 2 << 20, handlers: 32, waiting: 192 };

pub(crate) async fn run(args: Args) -> Result<()> {
    // sled logs keys and values at its trace level, so its logs are restricted.
    let levels = EnvFilter::builder()
        .parse_lossy(std::env::var("RUST_LOG").unwrap_or_else(|_| "info,sled=warn".into()));
    tracing_subscriber::fmt().with_env_filter(levels).with_writer(std::io::stderr).with_ansi(false).init();

    let store = args.data.join("store");
    let dead_letters = args.data.join("dead-letters.jsonl");
    std::fs::create_dir_all(&args.data)
        .with_context(|| format!("could not create the directory {}", args.data.display()))?;
    dead_letters::check(&dead_letters)
        .with_context(|| format!("could not open the dead-letter file {}", dead_letters.display()))?;
    let keys = usize::try_from(args.max_ids)?;
    let config = SledConfig::builder(store)
        .cache_bytes(CACHE_BYTES)
        .max_keys(keys)
        .max_keys_per_scope(keys)
        .build()?;
    let store = SledStore::open(config).await?;

    let policy = Policy::builder()
        .retention(HOUR * args.remember)
        // Generous limits keep events from being dead-lettered while the downstream is unavailable for a day.
        .time_limit(12 * HOUR)
        .max_attempts(1000)
        // No pipelining, because each event of a sensor reads the totals that the previous event wrote.
        .pipeline(1)
        .build()?;
    let settings = Settings::new(Scope::new("edge")?)
        .identify(Identify::new([IdSource::json_pointer("/id")]))
        .policy(policy)
        .dead_letters(DeadLetterFile::new(dead_letters.clone(), args.max_letters << 20));
    let forward = Forward::start(args.to, args.max_file << 20);
    let gateway = Gateway::new(&store, forward, usize::try_from(args.max_sensors)?)?;
    let gateway = Idempotent::in_tx(store, gateway, settings)?;
    let config = WorkerConfig { lanes: Lanes::Key, limits: LIMITS, ..WorkerConfig::default() };
    let worker = Worker::new(&gateway, config)?;

    let shutdown = CancellationToken::new();
    signals::watch(shutdown.clone())?;
    let (lines, source) = mpsc::channel(16);
    let device = args.from;
    let reader = tokio::spawn(async move { device.read(&lines).await });
    let summary = worker.run(source, shutdown.clone()).await?;
    gateway.store().close().await?;
    tracing::info!(
        received = summary.received,
        new = summary.ran_ok,
        duplicates = summary.duplicate,
        dead_lettered = summary.received - summary.ran_ok - summary.duplicate - summary.unsettled,
        unsettled = summary.unsettled,
        "stopped"
    );
    if !shutdown.is_cancelled()
        && let Some(file) = reader.await??
    {
        ensure!(summary.received > 0, "the input contains no events");
        ensure!(
            file.has_usable_event(),
            "the input contains no usable events: {} has the reason for each of its {} lines",
            dead_letters.display(),
            summary.received
        );
    }
    Ok(())
}
