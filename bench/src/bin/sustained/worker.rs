//! Runs a worker on an endless source of new IDs in six partitions. PostgreSQL runs batches in a single-write inbox.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::Result;
use async_trait::async_trait;
use bytes::Bytes;
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};
use einmal::store::fjall::Fjall;
use einmal::store::sled::Sled;
use einmal::worker::{Ack, Assignment, Incoming, Lanes, Source, Worker, WorkerConfig};
use einmal::{
    Answers, BatchTxHandler, Context, DedupStore, Delivery, Failure, IdSource, Idempotent, Identify,
    InboxMode, Policy, Position, Reply, Scope, Settings,
};
use einmal_bench::{now, uuid};
use einmal_postgres::{PostgresConfig, PostgresStore, PostgresTx};
use einmal_redis::{RedisConfig, RedisStore};
use tokio_util::sync::CancellationToken;

use crate::child::{Task, exit_early};
use crate::{Subject, latency};

/// The handler's runs minus the acknowledgements. Every ID is new, so it must never be negative.
static UNACKNOWLEDGED: AtomicI64 = AtomicI64::new(0);

struct NewIds {
    began: Instant,
    rate: Option<u32>,
    offset: i64,
    topic: Arc<str>,
    assignment: Assignment,
}

#[async_trait]
impl Source for NewIds {
    type Ack = Received;

    async fn next(&mut self) -> Option<Incoming<Received>> {
        tokio::task::coop::consume_budget().await;
        let mut received = now();
        // At a fixed rate, latency counts from when a message was due, so that a stall counts for all that it delays.
        if let Some(rate) = self.rate {
            let due = self.began + Duration::from_secs_f64(self.offset as f64 / f64::from(rate));
            if due > received {
                tokio::time::sleep_until(due.into()).await;
            }
            received = due;
        }
        let position =
            Position::in_log(Arc::clone(&self.topic), i32::try_from(self.offset % 6).ok()?, self.offset / 6);
        self.offset += 1;
        let delivery = Delivery::new(position, Some(Bytes::from_static(&[b'x'; 100])))
            .with_headers(vec![("message-id".into(), Some(uuid(rand::random()).into()))]);
        Some(Incoming { delivery, assignment: self.assignment.clone(), ack: Received(received) })
    }
}

struct Received(Instant);

impl Ack for Received {
    fn settle(self) {
        if UNACKNOWLEDGED.fetch_sub(1, Relaxed) <= 0 {
            exit_early("a message was acknowledged without a run of the handler");
        }
        latency::record(self.0.elapsed(), 1);
    }
}

async fn handle(_: Context) -> Result<(), Failure> {
    UNACKNOWLEDGED.fetch_add(1, Relaxed);
    Ok(())
}

struct Batches;

#[async_trait]
impl BatchTxHandler<PostgresStore> for Batches {
    async fn handle(&self, batch: Vec<Context>, _: &mut PostgresTx) -> Result<Answers, Failure> {
        UNACKNOWLEDGED.fetch_add(batch.len() as i64, Relaxed);
        Ok(batch.iter().map(|_| Ok(Reply::none())).collect())
    }
}

async fn open<E: Engine>(task: &Task) -> Result<EmbeddedStore<E>> {
    const MAX_KEYS: usize = 1_000_000_000;
    let config = EmbeddedConfig::<E>::builder(task.dir.join("store"))
        .max_keys(MAX_KEYS)
        .max_keys_per_scope(MAX_KEYS)
        .max_bytes(1 << 40);
    Ok(EmbeddedStore::open(config.build()?).await?)
}

/// Opens the store, and starts the worker in the background.
pub(crate) async fn start(task: &Task) -> Result<Arc<dyn DedupStore>> {
    let lease = Policy::default().rules().lease.min(task.retention);
    let settings = Settings::new(Scope::new("ledger")?)
        .identify(Identify::new([IdSource::header("message-id")]))
        .policy(Policy::builder().lease(lease).retention(task.retention).build()?);
    let lanes = if task.unordered { Lanes::None } else { Lanes::Partition };
    let config = WorkerConfig { lanes, ..WorkerConfig::default() };
    let store: Arc<dyn DedupStore> = match task.subject {
        Subject::Fjall => Arc::new(open::<Fjall>(task).await?),
        Subject::Sled => Arc::new(open::<Sled>(task).await?),
        Subject::Redis => Arc::new(RedisStore::connect(RedisConfig::new(&task.address)?).await?),
        Subject::Postgres => {
            let store = PostgresStore::migrate_and_connect(PostgresConfig::new(&task.address)?).await?;
            let once =
                Idempotent::batch_in_tx(store.clone(), Batches, settings.inbox_mode(InboxMode::SingleWrite))?;
            spawn(Worker::new(&once, config)?, task.rate);
            return Ok(Arc::new(store));
        }
    };
    let once = Idempotent::new(Arc::clone(&store), handle, settings)?;
    spawn(Worker::new(&once, config)?, task.rate);
    Ok(store)
}

fn spawn(worker: Worker, rate: Option<u32>) {
    let source =
        NewIds { began: now(), rate, offset: 0, topic: "payments".into(), assignment: Assignment::default() };
    tokio::spawn(async move { exit_early(worker.run(source, CancellationToken::new()).await) });
}
