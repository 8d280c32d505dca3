//! Runs a PostgreSQL inbox that writes each record once.

use anyhow::Result;
use einmal::worker::{Assignment, Incoming, Lanes, Worker, WorkerConfig};
use einmal::{Context, Failure, Idempotent, Reply, Scope, Settings, TxHandler};
use einmal_postgres::{PostgresStore, PostgresTx};
use tokio_util::sync::CancellationToken;

use crate::service::{NoAck, delivery, policy, until};

struct Restock;

#[async_trait::async_trait]
impl TxHandler<PostgresStore> for Restock {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        tx.execute("INSERT INTO public.lager VALUES ($1, 1)", &[&context.key().to_string()]).await?;
        Ok(Reply::none())
    }
}

/// Delivers the first `messages` offsets of a partition in each of two scopes, and returns how many handlers ran.
pub async fn consume(store: &PostgresStore, messages: u8) -> Result<u64> {
    let mut runs = 0;
    // In the recorded stores of 0.1, the second scope has outcomes that were committed without waiting for the disk.
    for scope in ["single", "deferred"] {
        let settings = Settings::new(Scope::new(scope)?).policy(policy()?);
        let config = WorkerConfig { lanes: Lanes::Partition, ..WorkerConfig::default() };
        let worker = Worker::new(&Idempotent::in_tx(store.clone(), Restock, settings)?, config)?;
        let ((broker, source), stop) =
            (tokio::sync::mpsc::channel(messages.into()), CancellationToken::new());
        let assignment = Assignment::default();
        for offset in 0..messages {
            let delivery = delivery(scope, offset.into(), &format!("s-{offset}"));
            broker.send(Incoming { delivery, assignment: assignment.clone(), ack: NoAck }).await?;
        }
        let settled = async {
            let _stop = stop.clone().drop_guard();
            until(scope, async || {
                Ok(worker.summary().ran_ok + worker.summary().duplicate == u64::from(messages))
            })
            .await
        };
        runs += tokio::try_join!(settled, async { Ok(worker.run(source, stop.clone()).await?) })?.1.ran_ok;
    }
    Ok(runs)
}
