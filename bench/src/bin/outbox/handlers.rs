//! Workers whose handler does nothing but send, so this is the most that sending can add.

use std::time::Duration;

use anyhow::{Result, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use einmal::worker::{Ack, Assignment, Incoming, Lanes, Worker, WorkerConfig};
use einmal::{
    Context, DedupStore, Delivery, Failure, Handler, Idempotent, Position, Reply, Scope, Settings,
    TransactionalStore, TxHandler,
};
use einmal_bench::{kafka, now, rate};
use einmal_kafka::{KafkaConfig, KafkaWorker};
use futures_util::TryFutureExt;
use tokio_util::sync::CancellationToken;

use crate::relay::Topic;
use crate::{Stores, Table, message, outbox, settings};

struct Sends(bool);

impl Sends {
    fn run(&self, context: &Context) -> Result<Reply, Failure> {
        if self.0 {
            context
                .send(message(context.delivery().position().offset().unwrap_or_default().cast_unsigned()))?;
        }
        Ok(Reply::none())
    }
}

#[async_trait]
impl Handler for Sends {
    async fn handle(&self, context: Context) -> Result<Reply, Failure> {
        self.run(&context)
    }
}

#[async_trait]
impl<S: TransactionalStore> TxHandler<S> for Sends {
    async fn handle(&self, context: Context, _: &mut S::Tx) -> Result<Reply, Failure> {
        self.run(&context)
    }
}

struct Nobody;

impl Ack for Nobody {
    fn settle(self) {}
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    /// A worker on Kafka, with its defaults.
    Kafka,
    /// Without order, over a source in memory.
    Plain,
    /// The same in a transaction.
    InTx,
}

async fn one(stores: &impl Stores, topic: &Topic, count: u64, kind: Kind, sends: bool) -> Result<f64> {
    let ([store, _], _folder) = stores.make().await?;
    // A server takes longer, and above all for a transaction.
    let count =
        if store.capabilities().shared { count / if kind == Kind::Plain { 5 } else { 25 } } else { count };
    let settings = if sends { settings()? } else { Settings::new(Scope::new("bench")?) };
    let config = WorkerConfig { lanes: Lanes::None, ..WorkerConfig::default() };
    let worker = match kind {
        Kind::Kafka => return on_kafka(store, topic, count, sends).await,
        Kind::Plain => Worker::new(&Idempotent::new(store, Sends(sends), settings)?, config)?,
        Kind::InTx => Worker::new(&Idempotent::in_tx(store, Sends(sends), settings)?, config)?,
    };
    let (sender, source) = tokio::sync::mpsc::channel(4096);
    tokio::spawn(async move {
        for number in 0..count {
            let delivery = Delivery::new(
                Position::in_log("t", 0, number.cast_signed()),
                Some(Bytes::from_static(&[b'x'; 100])),
            )
            .with_headers(vec![("message-id".into(), Some(format!("m-{number}").into()))]);
            let _ = sender.send(Incoming { delivery, assignment: Assignment::default(), ack: Nobody }).await;
        }
    });
    let began = now();
    let summary = worker.run(source, CancellationToken::new()).await?;
    ensure!(summary.ran_ok == count, "{summary:?}");
    Ok(rate(count, began.elapsed().as_secs_f64()))
}

/// From its first message on.
async fn on_kafka(store: impl DedupStore, topic: &Topic, count: u64, sends: bool) -> Result<f64> {
    let config =
        KafkaConfig::builder(kafka::member(&topic.brokers, &topic.name)).topics([&topic.name]).build()?;
    let builder = KafkaWorker::builder(config).dead_letters(None);
    let worker = if sends { builder.outbox(outbox()) } else { builder }.build(store, Sends(sends))?;
    let stop = CancellationToken::new();
    let reached = async |count: u64| {
        while worker.summary().ran_ok < count {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        (now(), worker.summary().ran_ok)
    };
    let measure = async {
        let _stops = stop.drop_guard_ref();
        let (first, last) = (reached(1).await, reached(count).await);
        anyhow::Ok(rate(last.1 - first.1, (last.0 - first.0).as_secs_f64()))
    };
    Ok(tokio::try_join!(Box::pin(worker.run(stop.clone())).err_into(), measure)?.1)
}

pub(crate) async fn measure<S: Stores>(
    stores: &S,
    topic: &Topic,
    count: u64,
    round: usize,
    table: &mut Table,
) -> Result<()> {
    let kinds = [
        (Kind::Kafka, "worker on Kafka, messages a second", "worker on Kafka, time with a send ÷ without"),
        (Kind::Plain, "worker alone, messages a second", "worker alone, time with a send ÷ without"),
        (
            Kind::InTx,
            "worker alone, in transactions, messages a second",
            "worker alone, in transactions, time with a send ÷ without",
        ),
    ];
    for (kind, bare, ratio) in kinds {
        let first_sends = round % 2 == 1;
        let both = (
            one(stores, topic, count, kind, first_sends).await?,
            one(stores, topic, count, kind, !first_sends).await?,
        );
        let (without, with) = if first_sends { (both.1, both.0) } else { both };
        table.note::<S>(bare, without);
        table.note::<S>(ratio, without / with);
    }
    Ok(())
}
