//! Einmal's inbox with its default settings, for single, shared and batch transactions.

use anyhow::Result;
use async_trait::async_trait;
use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Answers, BatchTxHandler, Context, Failure, Policy, Reply, Scope, TxHandler};
use einmal_kafka::{KafkaConfig, KafkaWorker};
use einmal_postgres::{PostgresStore, PostgresTx};
use tokio_util::sync::CancellationToken;

use crate::{BOOK, BOOK_MANY, HandlerKind, Measurement, Run, SHARED};

struct Book;

#[async_trait]
impl TxHandler<PostgresStore> for Book {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        tx.execute(BOOK, &[&context.key().id().as_str(), &context.payload()]).await?;
        Ok(Reply::none())
    }
}

#[async_trait]
impl BatchTxHandler<PostgresStore> for Book {
    async fn handle(&self, batch: Vec<Context>, tx: &mut PostgresTx) -> Result<Answers, Failure> {
        let rows = batch.iter().map(|context| (context.key().id().as_str(), context.payload()));
        let (ids, payloads): (Vec<_>, Vec<_>) = rows.unzip();
        tx.execute(BOOK_MANY, &[&ids, &payloads]).await?;
        Ok(batch.iter().map(|_| Ok(Reply::none())).collect())
    }
}

pub(crate) async fn run(run: &Run<'_>, kind: HandlerKind, lanes: Lanes) -> Result<Measurement> {
    let store = run.server.store().await?;
    let builder =
        KafkaWorker::builder(KafkaConfig::builder(run.consumer_config.clone()).topics([run.topic]).build()?)
            .scope(Scope::new("payments")?)
            .worker(WorkerConfig { lanes, ..WorkerConfig::default() })
            .dead_letters(None);
    let worker = match kind {
        HandlerKind::Single => builder.build_in_tx(store, Book)?,
        HandlerKind::Shared => {
            builder.policy(Policy::builder().shared_tx(SHARED).build()?).build_in_tx(store, Book)?
        }
        HandlerKind::Batch => builder.build_batch_in_tx(store, Book)?,
    };
    let shutdown = CancellationToken::new();
    let measure = async {
        let _stop_worker = shutdown.drop_guard_ref();
        run.measure(|| {
            let summary = worker.summary();
            (summary.received > 0, summary.ran_ok + summary.duplicate)
        })
        .await
    };
    let (ended, measurement) = tokio::join!(worker.run(shutdown.clone()), measure);
    ended?;
    measurement
}
