//! A worker over a source in memory, without order. Its handler does nothing else, so this is the most that sending can add.

use anyhow::{Result, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use einmal::worker::{Ack, Assignment, Incoming, Lanes, Worker, WorkerConfig};
use einmal::{
    Context, DedupStore, Delivery, Failure, Handler, Idempotent, Position, Reply, Scope, Settings,
    TransactionalStore, TxHandler,
};
use einmal_bench::{now, rate};
use tokio_util::sync::CancellationToken;

use crate::{Stores, Table, message, settings};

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

async fn one(stores: &impl Stores, count: u64, in_tx: bool, sends: bool) -> Result<f64> {
    let ([store, _], _folder) = stores.make().await?;
    // A server takes longer, and above all for a transaction.
    let count = if store.capabilities().shared { count / if in_tx { 25 } else { 5 } } else { count };
    let settings = if sends { settings()? } else { Settings::new(Scope::new("bench")?) };
    let config = WorkerConfig { lanes: Lanes::None, ..WorkerConfig::default() };
    let worker = match in_tx {
        true => Worker::new(&Idempotent::in_tx(store, Sends(sends), settings)?, config)?,
        false => Worker::new(&Idempotent::new(store, Sends(sends), settings)?, config)?,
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

pub(crate) async fn measure<S: Stores>(
    stores: &S,
    count: u64,
    round: usize,
    table: &mut Table,
) -> Result<()> {
    let names = [
        ("handler, messages a second", "handler that sends: its time ÷ that without"),
        (
            "handler in a transaction, messages a second",
            "handler in a transaction that sends: its time ÷ that without",
        ),
    ];
    for (in_tx, (bare, ratio)) in [false, true].into_iter().zip(names) {
        let first_sends = round % 2 == 1;
        let both =
            (one(stores, count, in_tx, first_sends).await?, one(stores, count, in_tx, !first_sends).await?);
        let (without, with) = if first_sends { (both.1, both.0) } else { both };
        table.note::<S>(bare, without);
        table.note::<S>(ratio, without / with);
    }
    Ok(())
}
