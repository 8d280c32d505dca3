//! The consumers that are compared: a bare rdkafka loop, and Einmal's worker on each store.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};
use einmal::store::fjall::Fjall;
use einmal::store::sled::Sled;
use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Context, DedupStore, Failure, MemoryConfig, MemoryStore, SystemClock};
use einmal_bench::tracker::{ID_HEADER, Tracker};
use einmal_bench::{kafka, now};
use einmal_kafka::{KafkaConfig, KafkaWorker};
use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::message::{Headers, Message};
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

use crate::observer::{Observer, STALL_TIMEOUT};
use crate::{Args, Measurement, Variant};

const COMMIT_INTERVAL: Duration = Duration::from_millis(100);

/// Consumes the whole topic once, in this process.
pub(crate) fn run(variant: Variant, args: &Args, brokers: &str, topic: &str) -> Result<Measurement> {
    let config = kafka::consumer_config(brokers, topic);
    let tracker = Arc::new(Tracker::new(args.messages)?);
    let observer = Observer::new(args, &config, topic, Arc::clone(&tracker))?;
    let lanes = match variant {
        Variant::MemoryNone | Variant::SledNone | Variant::FjallNone => Lanes::None,
        _ => Lanes::Partition,
    };
    let run = Run { args, config, topic, lanes, tracker: &tracker, observer };
    let measurement = match variant {
        Variant::Bare => run.bare(),
        Variant::MemoryPartition | Variant::MemoryNone => {
            let max_keys = usize::try_from(args.messages)?;
            let config = MemoryConfig { max_keys, max_keys_per_scope: max_keys, ..MemoryConfig::default() };
            Runtime::new()?.block_on(run.worker(MemoryStore::new(config, Arc::new(SystemClock))))
        }
        Variant::SledPartition | Variant::SledNone => Runtime::new()?.block_on(run.embedded::<Sled>()),
        Variant::FjallPartition | Variant::FjallNone => Runtime::new()?.block_on(run.embedded::<Fjall>()),
    }?;
    // Check after the consumer has stopped, so that a late duplicate is counted too.
    tracker.ensure_handled_once(args.messages)?;
    Ok(measurement)
}

/// One pass over the topic.
struct Run<'a> {
    args: &'a Args,
    config: ClientConfig,
    topic: &'a str,
    lanes: Lanes,
    tracker: &'a Arc<Tracker>,
    observer: Observer,
}

impl Run<'_> {
    /// Runs a typical hand-written poll loop, without deduplication.
    fn bare(mut self) -> Result<Measurement> {
        let consumer: BaseConsumer = self.config.set("enable.auto.commit", "false").create()?;
        consumer.subscribe(&[self.topic])?;
        let (mut committed_at, mut received_at) = (now(), now());
        while self.tracker.handled() < self.args.messages && received_at.elapsed() < STALL_TIMEOUT {
            let polled = consumer.poll(COMMIT_INTERVAL);
            let now = now();
            if let Some(message) = polled {
                received_at = now;
                let message = message?;
                let headers = message.headers().context("a message has no headers")?;
                let id = headers.iter().find(|header| header.key.eq_ignore_ascii_case(ID_HEADER));
                let id = id.and_then(|header| header.value).unwrap_or_default();
                self.tracker.handle(id, message.payload().unwrap_or_default());
            }
            if self.tracker.handled() > 0 && now.duration_since(committed_at) >= COMMIT_INTERVAL {
                committed_at = now;
                consumer.commit_consumer_state(CommitMode::Async)?;
            }
        }
        consumer.commit_consumer_state(CommitMode::Sync)?;
        self.observer.wait_until_committed()
    }

    /// Runs Einmal's worker on a new embedded store.
    async fn embedded<E: Engine>(self) -> Result<Measurement> {
        let (dir, keys) = (tempfile::tempdir_in(&self.args.dir)?, usize::try_from(self.args.messages)?);
        let config =
            EmbeddedConfig::builder(dir.path().join("store")).max_keys(keys).max_keys_per_scope(keys);
        let store = EmbeddedStore::<E>::open(config.build()?).await?;
        let measurement = self.worker(store.clone()).await?;
        store.close().await?;
        Ok(measurement)
    }

    /// Runs Einmal's worker until all offsets are committed.
    async fn worker(self, store: impl DedupStore) -> Result<Measurement> {
        let Self { args, config, topic, lanes, tracker, observer } = self;
        let tracker = Arc::clone(tracker);
        let handler = move |context: Context| {
            tracker.handle(context.key().id().as_str().as_bytes(), context.payload());
            async { Ok::<_, Failure>(()) }
        };
        let worker = KafkaWorker::builder(KafkaConfig::builder(config).topics([topic]).build()?)
            .worker(WorkerConfig { lanes, ..WorkerConfig::default() })
            // No message should be dead-lettered. If one is, it stays uncommitted, and the run fails.
            .dead_letters(None)
            .build(store, handler)?;
        let shutdown = CancellationToken::new();
        let stop_worker = shutdown.clone().drop_guard();
        let observed = tokio::task::spawn_blocking(move || {
            let _stop_worker = stop_worker;
            observer.wait_until_handled();
            observer.wait_until_committed()
        });
        let (summary, measurement) = tokio::join!(worker.run(shutdown), observed);
        let stored = summary?.ran_ok;
        ensure!(stored == args.messages, "the worker stored {stored} of {} outcomes", args.messages);
        measurement?
    }
}
