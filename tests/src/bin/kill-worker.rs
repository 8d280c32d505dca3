//! The worker process for the kill tests. It kills itself at a named point, or runs until the test kills it.
//!
//! Usage: `kill-worker [--store sled|fjall] DIR SOURCE LANES EFFECT [POINT NTH]`.
//!
//! `SOURCE` is one of:
//! - a number of messages, for the file-based broker in `log_broker`
//! - `ADDRESS/TOPIC` for Kafka, with the topic's name as the consumer group
//! - `amqp://…#QUEUE` for RabbitMQ
//! - `nats://…#STREAM` for NATS, with the stream's name as the consumer
//! - `http://…#QUEUE` for SQS at a loopback endpoint
//!
//! `EFFECT` is one of:
//! - `inbox`: the handler inserts a row in the same transaction as the outcome
//! - `strict`: like `inbox`, but the handler rejects some messages, which are dead-lettered
//! - `file`: the handler appends a line to a file outside the store
//!
//! Files in `DIR` can name a poison message, which crashes the process until it is dead-lettered. With `RUST_LOG`,
//! the worker logs to stderr.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use async_trait::async_trait;
use einmal::__private::WritePoint;
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, EmbeddedTx, Engine};
use einmal::store::{fjall::Fjall, sled::Sled};
use einmal::worker::pull::PullClient;
use einmal::worker::{Lanes, Member, Source, Worker, WorkerConfig};
use einmal::{
    Context, DeadLetter, DeadLetterError, DeadLetters, Failure, Handler, Idempotent, MemoryStore, Policy,
    Reply, Run, Scope, Settings, TxHandler,
};
use einmal_amqp::{AmqpConfig, AmqpConsumer, AmqpDeadLetters, DeadLetterQueue};
use einmal_kafka::{DeadLetterTopic, KafkaConfig, KafkaConsumer, KafkaDeadLetters};
use einmal_nats::{DeadLetterSubject, NatsConfig, NatsWorker};
use einmal_sqs::{SqsConfig, SqsDeadLetters, SqsWorker};
use einmal_tests::kafka::{CONSUMER_SESSION_TIMEOUT, consumer_protocol_is_selected, set_consumer_protocol};
use einmal_tests::kafka_diagnostics::log_group_events;
use einmal_tests::kill_points::{KillPoint, Killer};
use einmal_tests::kill_test::SCOPE;
use einmal_tests::log_broker::{FileDeadLetters, LogBroker, ObservedSource, is_rejected};
use einmal_tests::poison::Poison;
use einmal_tests::pull_client::observe;
use einmal_tests::worker_files::{Lines, WorkerDir};
use rdkafka::ClientConfig;
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<()> {
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .init();
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.as_slice() {
        [option, store, args @ ..] if option == "--store" => match store.as_str() {
            "sled" => work_on::<Sled>(args).await,
            "fjall" => work_on::<Fjall>(args).await,
            other => bail!("unknown store {other}"),
        },
        args => work_on::<Sled>(args).await,
    }
}

async fn work_on<E: Engine>(args: &[String]) -> Result<()> {
    let (directory, source, lanes, effect, kill) = match args {
        [directory, source, lanes, effect] => (directory, source, lanes, effect, None),
        [directory, source, lanes, effect, point, nth] => {
            (directory, source, lanes, effect, Some((point.parse::<KillPoint>()?, nth.parse::<i64>()?)))
        }
        _ => bail!("usage: kill-worker [--store STORE] DIR SOURCE LANES EFFECT [POINT NTH]"),
    };
    let killer = Arc::new(Killer::new(kill.map(|(point, _)| point), kill.map_or(0, |(_, nth)| nth)));
    let dir = WorkerDir(PathBuf::from(directory));
    let lanes = match lanes.as_str() {
        "partition" => Lanes::Partition,
        "key" => Lanes::Key,
        "none" => Lanes::None,
        other => bail!("unknown lane mode {other}"),
    };
    let probe = Arc::clone(&killer);
    let config = EmbeddedConfig::<E>::builder(dir.store()).log_bytes(64 << 10).probe(move |point| {
        probe.pass(match point {
            WritePoint::BeforeFlush => KillPoint::BeforeFlush,
            WritePoint::AfterFlush => KillPoint::AfterFlush,
            WritePoint::AfterSync => KillPoint::AfterSync,
            WritePoint::Moving => KillPoint::BeforeMoving,
            WritePoint::Moved => KillPoint::AfterMoving,
        });
    });
    // The tests of a full disk need a write to fail.
    let config = config.watch_free_space(false);
    let store = EmbeddedStore::open(config.build()?).await.context("could not open the store")?;
    let poison = Poison::from_dir(&dir)?;
    let poisoned = poison.is_configured();
    let handler = EffectHandler {
        poison,
        strict: effect == "strict",
        stalled: std::fs::read_to_string(dir.stalled()).ok(),
        pause: std::fs::read_to_string(dir.pause()).ok().and_then(|text| text.trim().parse().ok()),
        cancelled: Arc::new(Lines::append_to(&dir.cancelled())?),
        starts: Lines::append_to(&dir.starts())?,
        effects: Lines::append_to(&dir.0.join("effects.log"))?,
        killer: Arc::clone(&killer),
    };
    let mut settings = Settings::new(Scope::new(SCOPE)?);
    if poisoned {
        // The poison message waits for other handlers to run. With pipelining, those could be waiting for keys that
        // the poison message's lane has claimed ahead.
        settings = settings.policy(Policy::builder().pipeline(1).build()?);
    }
    let from_file = source.parse::<usize>().is_ok();
    let (pull_client, pull_dead_letters) = pull_parts(source)?.unzip();
    if let Some(inner) = pull_dead_letters {
        settings = settings.dead_letters(ObservedDeadLetters { inner, killer: Arc::clone(&killer) });
    } else if let Some(config) = queue(source)? {
        let inner = AmqpDeadLetters::new(&config, DeadLetterQueue::default())?;
        settings = settings.dead_letters(ObservedDeadLetters { inner, killer: Arc::clone(&killer) });
    } else if (handler.strict || poisoned) && !from_file {
        let (client, _) = client(source)?;
        let inner = KafkaDeadLetters::new(&client, DeadLetterTopic::default())?;
        settings = settings.dead_letters(ObservedDeadLetters { inner, killer: Arc::clone(&killer) });
    } else if poisoned {
        settings = settings.dead_letters(FileDeadLetters::append_to(&dir)?);
    }
    let config = WorkerConfig { lanes, ..WorkerConfig::default() };
    let setup = WorkerSetup { dir, source: source.clone(), pull_client, config, killer };
    match effect.as_str() {
        "inbox" | "strict" => setup.work(&Idempotent::in_tx(store, handler, settings)?).await,
        "file" => setup.work(&Idempotent::new(store, handler, settings)?).await,
        other => bail!("unknown effect {other}"),
    }
}

/// Returns the consumer's configuration if `source` is a RabbitMQ queue.
fn queue(source: &str) -> Result<Option<AmqpConfig>> {
    let Some((address, queue)) = source.split_once('#').filter(|(address, _)| address.starts_with("amqp"))
    else {
        return Ok(None);
    };
    Ok(Some(AmqpConfig::builder(address, queue).build()?))
}

type PullParts = (Arc<dyn PullClient>, Arc<dyn DeadLetters>);

/// Returns the client and the dead-letter destination if `source` is on NATS or SQS. The client is taken from a worker
/// that never runs.
fn pull_parts(source: &str) -> Result<Option<PullParts>> {
    const DEADLINE: Duration = Duration::from_secs(2);
    let handler = |_: Context| async { Ok::<(), Failure>(()) };
    Ok(match source.split_once('#') {
        Some((address, stream)) if address.starts_with("nats:") => {
            let config = NatsConfig::builder(address, stream, stream).declare().ack_wait(DEADLINE).build()?;
            let dead_letters = Arc::new(DeadLetterSubject::default().publisher(&config));
            let worker = NatsWorker::builder(config).build(MemoryStore::default(), handler)?;
            Some((worker.into_client(), dead_letters))
        }
        Some((endpoint, queue)) if endpoint.starts_with("http:") => {
            let config = SqsConfig::builder(einmal_services::sqs::client(endpoint), queue);
            let config = config.visibility_timeout(DEADLINE).wait_time(DEADLINE / 2).build()?;
            let dead_letters =
                Arc::new(SqsDeadLetters::new(&config, einmal_sqs::DeadLetterQueue::Automatic)?);
            let worker = SqsWorker::builder(config).build(MemoryStore::default(), handler)?;
            Some((worker.into_client(), dead_letters))
        }
        _ => None,
    })
}

/// Returns the client settings and the topic for a Kafka `source`.
fn client(source: &str) -> Result<(ClientConfig, &str)> {
    let (address, topic) = source.split_once('/').context("a Kafka source must be ADDRESS/TOPIC")?;
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", address);
    Ok((client, topic))
}

struct WorkerSetup {
    dir: WorkerDir,
    source: String,
    pull_client: Option<Arc<dyn PullClient>>,
    config: WorkerConfig,
    killer: Arc<Killer>,
}

impl WorkerSetup {
    async fn work<E: Engine, H: Run>(self, idempotent: &Idempotent<EmbeddedStore<E>, H>) -> Result<()> {
        let worker = Worker::new(idempotent, self.config)?;
        let summaries = self.dir.summaries();
        let summary = if let Some(client) = self.pull_client {
            // The adapter in this type only selects a builder, so it serves SQS too.
            let worker = NatsWorker::new(worker, observe(client, &self.dir, self.killer)?);
            worker.run(shutdown_token()?).await?
        } else if let Ok(messages) = self.source.parse() {
            let log = LogBroker::open(&self.dir, messages)?;
            worker.run(ObservedSource::new(log, &self.dir, self.killer)?, CancellationToken::new()).await?
        } else {
            self.consume(&worker).await?;
            worker.summary()
        };
        idempotent.store().close().await?;
        let counts = json!({
            "pid": std::process::id(),
            "received": summary.received,
            "in_flight": summary.in_flight,
            "unsettled": summary.unsettled,
            "ran_ok": summary.ran_ok,
            "ran_failed": summary.ran_failed,
            "duplicate": summary.duplicate,
            "dead_lettered_without_run": summary.dead_lettered_without_run,
        });
        Lines::append_to(&summaries)?.push(&counts.to_string())?;
        Ok(())
    }

    /// Consumes from a broker until standard input is closed or SIGTERM arrives.
    async fn consume(self, worker: &Worker) -> Result<()> {
        let health = worker.health().clone();
        if let Some(config) = queue(&self.source)? {
            let (source, consumer) = AmqpConsumer::start(&config, health);
            return self.run(worker, source, consumer).await;
        }
        let (mut client, topic) = client(&self.source)?;
        client.set("group.id", topic);
        if tracing::enabled!(target: "librdkafka", tracing::Level::DEBUG) {
            log_group_events(&mut client);
        }
        // The mock cluster evicts a killed member after twice the session timeout, and rejects a timeout below 3 s.
        client.set("session.timeout.ms", "3500").set("heartbeat.interval.ms", "900");
        if self.dir.poison().exists() {
            // A static member can rejoin without waiting for its previous session to expire.
            client.set("group.instance.id", "worker");
        }
        let builder = if consumer_protocol_is_selected() {
            set_consumer_protocol(&mut client);
            KafkaConfig::builder(client).broker_session_timeout(CONSUMER_SESSION_TIMEOUT)
        } else {
            KafkaConfig::builder(client)
        };
        let config = builder.topics([topic]).drain(Duration::from_secs(2)).build()?;
        let (source, consumer) = KafkaConsumer::start(&config, health)?;
        self.run(worker, source, consumer).await
    }

    async fn run<S: Source, M: Member>(self, worker: &Worker, source: S, member: M) -> Result<()>
    where
        M::Error: Send + Sync + 'static,
    {
        worker.run(ObservedSource::new(source, &self.dir, self.killer)?, shutdown_token()?).await?;
        member.close().await?;
        Ok(())
    }
}

/// Returns a token that is cancelled when standard input is closed or SIGTERM arrives.
fn shutdown_token() -> Result<CancellationToken> {
    let shutdown = CancellationToken::new();
    let stop = shutdown.clone();
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::spawn(async move {
        let (mut input, mut byte) = (tokio::io::stdin(), [0]);
        tokio::select! {
            _ = input.read(&mut byte) => {}
            _ = terminate.recv() => {}
        }
        stop.cancel();
    });
    Ok(shutdown)
}

/// Logs the message ID if it is dropped while `id` is still set, which means that the handler was cancelled.
struct CancellationGuard {
    cancelled: Arc<Lines>,
    id: Option<String>,
}

impl Drop for CancellationGuard {
    fn drop(&mut self) {
        if let Some(id) = &self.id {
            let _ = self.cancelled.push(&format!("{id} {}", std::process::id()));
        }
    }
}

/// A handler that logs its start, and then performs its effect.
struct EffectHandler {
    poison: Poison,
    /// Whether some messages are rejected.
    strict: bool,
    /// The ID of a message whose handler hangs forever.
    stalled: Option<String>,
    /// How long each handler call takes, in milliseconds.
    pause: Option<u64>,
    cancelled: Arc<Lines>,
    starts: Lines,
    effects: Lines,
    killer: Arc<Killer>,
}

impl EffectHandler {
    /// Does everything that comes before the effect. Returns an error if the message is to be rejected.
    async fn start(&self, context: &Context) -> Result<(), Failure> {
        self.killer.pass(KillPoint::AfterClaim);
        let (id, fence) = (context.key().id().as_str(), context.fence());
        self.starts.push(&format!("{id} {} {fence}", std::process::id()))?;
        let _running = self.poison.enter_handler(id, context.attempt()).await?;
        let mut guard = CancellationGuard { cancelled: Arc::clone(&self.cancelled), id: Some(id.to_owned()) };
        self.killer.pass(KillPoint::InHandler);
        if let Some(pause) = self.pause {
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        self.poison.wait_for_crash(id).await;
        if self.stalled.as_deref() == Some(id) {
            std::future::pending::<()>().await;
        }
        guard.id = None;
        if self.strict && is_rejected(id) {
            return Err(Failure::reject("the strict handler rejects this ID"));
        }
        Ok(())
    }
}

#[async_trait]
impl<E: Engine> TxHandler<EmbeddedStore<E>> for EffectHandler {
    async fn handle(&self, context: Context, tx: &mut EmbeddedTx) -> Result<Reply, Failure> {
        self.start(&context).await?;
        tx.append("ledger", context.key().id().as_str())?;
        self.killer.pass(KillPoint::AfterEffect);
        Ok(Reply::none())
    }
}

#[async_trait]
impl Handler for EffectHandler {
    async fn handle(&self, context: Context) -> Result<Reply, Failure> {
        self.start(&context).await?;
        self.effects.push(&format!("{} {}", context.key().id().as_str(), std::process::id()))?;
        self.killer.pass(KillPoint::AfterEffect);
        Ok(Reply::none())
    }
}

/// Adds kill points before and after the publication of each dead letter.
#[derive(Debug)]
struct ObservedDeadLetters<D> {
    inner: D,
    killer: Arc<Killer>,
}

#[async_trait]
impl<D: DeadLetters> DeadLetters for ObservedDeadLetters<D> {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        self.killer.pass(KillPoint::BeforePublish);
        self.inner.publish(dead_letter).await?;
        self.killer.pass(KillPoint::AfterPublish);
        Ok(())
    }
}
