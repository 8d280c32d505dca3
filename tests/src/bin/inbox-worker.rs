//! The worker process for `cargo xtask chaos postgres`. It exits when its standard input is closed.
//!
//! Usage: `inbox-worker POSTGRES BROKERS TOPIC GROUP INSTANCE single|shared|batch ordered|unordered`. The handler
//! inserts a row for each message. For some messages, the first attempt fails after the insert.

use std::time::Duration;

use anyhow::{Result, bail};
use async_trait::async_trait;
use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Answers, Backoff, BatchTxHandler, Context, Failure, Policy, Reply, Scope, TxHandler};
use einmal_kafka::{KafkaConfig, KafkaWorker};
use einmal_postgres::{PostgresConfig, PostgresStore, PostgresTx};
use einmal_tests::shared_store::LEASE;
use rdkafka::ClientConfig;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

struct LedgerHandler {
    kind: String,
    /// Whether this worker has its own consumer group, and competes with the others for keys. It ignores all
    /// partitions except 0 and 1.
    is_rival: bool,
}

impl LedgerHandler {
    fn result_for(&self, context: &Context) -> Result<Reply, Failure> {
        if self.is_rival && context.delivery().position().partition() > Some(1) {
            return Err(Failure::ignore());
        }
        if context.key().id().as_str().ends_with("07") && context.attempt() == 1 {
            return Err(Failure::retry("this message fails on its first attempt"));
        }
        Ok(Reply::none())
    }

    async fn insert(&self, batch: &[Context], tx: &PostgresTx) -> Result<u64, Failure> {
        let ids: Vec<_> = batch.iter().map(|context| context.key().id().as_str()).collect();
        // This gives faults a chance to interrupt the handler.
        tokio::time::sleep(Duration::from_millis(5)).await;
        Ok(tx.execute("INSERT INTO public.ledger SELECT unnest($1::text[]), $2", &[&ids, &self.kind]).await?)
    }
}

#[async_trait]
impl TxHandler<PostgresStore> for LedgerHandler {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        self.insert(std::slice::from_ref(&context), tx).await?;
        self.result_for(&context)
    }
}

#[async_trait]
impl BatchTxHandler<PostgresStore> for LedgerHandler {
    async fn handle(&self, batch: Vec<Context>, tx: &mut PostgresTx) -> Result<Answers, Failure> {
        self.insert(&batch, tx).await?;
        Ok(batch.iter().map(|context| self.result_for(context)).collect())
    }
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<()> {
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .init();
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [postgres, brokers, topic, group, instance, kind, order] = args.as_slice() else {
        bail!("usage: inbox-worker POSTGRES BROKERS TOPIC GROUP INSTANCE KIND ORDER")
    };
    std::thread::spawn(|| std::process::exit(std::io::stdin().read_line(&mut String::new()).is_err().into()));
    let store = loop {
        match PostgresStore::connect(PostgresConfig::builder(postgres).tx_connections(6).build()?).await {
            Err(error) if error.is_retryable() => tokio::time::sleep(Duration::from_millis(100)).await,
            other => break other?,
        }
    };
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", brokers).set("group.id", group).set("group.instance.id", instance);
    // The limits are so high that injected faults never dead-letter a message.
    let policy = Policy::builder().lease(LEASE).max_attempts(1000).max_crashes(1000);
    let policy = policy.backoff(Backoff { initial: Duration::from_millis(10), ..Backoff::default() });
    let policy =
        policy.batch(100, Duration::from_millis(200)).shared_tx(if kind == "shared" { 32 } else { 1 });
    let lanes = if order == "ordered" { Lanes::Partition } else { Lanes::None };
    let builder = KafkaWorker::builder(KafkaConfig::builder(client).topics([topic]).build()?)
        .scope(Scope::new("ledger")?)
        .policy(policy.build()?)
        .worker(WorkerConfig { lanes, ..WorkerConfig::default() })
        .dead_letters(None);
    let book = LedgerHandler { kind: format!("{kind}, {order}"), is_rival: group != topic };
    let worker = if kind == "batch" {
        builder.build_batch_in_tx(store, book)?
    } else {
        builder.build_in_tx(store, book)?
    };
    worker.run(CancellationToken::new()).await?;
    Ok(())
}
