//! Einmal's inbox in a given mode with otherwise default settings, for single, shared and batch transactions.

use anyhow::Result;
use async_trait::async_trait;
use einmal::worker::WorkerConfig;
use einmal::{Answers, BatchTxHandler, Context, Failure, InboxMode, Policy, Reply, Scope, TxHandler};
use einmal_kafka::{KafkaConfig, KafkaWorker};
use einmal_postgres::{PostgresStore, PostgresTx};
use tokio_util::sync::CancellationToken;

use crate::cell::Row;
use crate::run::{Run, Usage};
use crate::{BOOK, BOOK_MANY, SCOPE};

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

pub(crate) async fn run(run: &Run<'_>, row: Row, mode: InboxMode) -> Result<Usage> {
    let store = run.server.store().await?;
    let builder =
        KafkaWorker::builder(KafkaConfig::builder(run.consumer_config()).topics([run.topic]).build()?)
            .scope(Scope::new(SCOPE)?)
            .inbox_mode(mode)
            .worker(WorkerConfig { lanes: run.lanes, ..WorkerConfig::default() })
            .durable_retries(run.retries)
            .dead_letters(None);
    let worker = match row {
        Row::Single | Row::Deferred => builder.build_in_tx(store, Book)?,
        Row::Shared => {
            builder.policy(Policy::builder().shared_tx(row.size()).build()?).build_in_tx(store, Book)?
        }
        Row::Batch => builder.build_batch_in_tx(store, Book)?,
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
    let (ended, usage) = tokio::join!(worker.run(shutdown.clone()), measure);
    ended?;
    usage
}
