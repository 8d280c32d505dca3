//! A worker process that shares a PostgreSQL store with others. It shuts down when its standard input is closed.
//!
//! Usage: `shared-worker POSTGRES SCHEMA SOURCE EFFECT [INSTANCE]`.
//!
//! `SOURCE` is `amqp://…#QUEUE` for RabbitMQ, or `ADDRESS/TOPIC` for Kafka. On Kafka, the topic's name is the
//! consumer group, and `INSTANCE` makes the worker a static member.
//!
//! The handler writes to three tables in `SCHEMA`. Each row has the message ID, the process ID and the fencing token.
//! - `starts` gets a row whenever the handler starts. It is never rolled back.
//! - `ledger` gets the effect: in the outcome's transaction if `EFFECT` is `inbox`, and outside it if `EFFECT` is
//!   `dedup`.
//! - `done` gets a row after each stored outcome, if `EFFECT` is `dedup`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use async_trait::async_trait;
use einmal::worker::{Lanes, Limits, WorkerConfig};
use einmal::{Context, Failure, Handler, Policy, Reply, TxHandler};
use einmal_amqp::{AmqpConfig, AmqpWorker};
use einmal_kafka::{KafkaConfig, KafkaWorker};
use einmal_postgres::{PostgresConfig, PostgresStore, PostgresTx};
use einmal_tests::shared_store::LEASE;
use rdkafka::ClientConfig;
use tokio::io::AsyncReadExt;
use tokio_postgres::{Client, NoTls};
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
    let (postgres, schema, source, effect, instance) = match args.as_slice() {
        [postgres, schema, source, effect] => (postgres, schema, source, effect, None),
        [postgres, schema, source, effect, instance] => (postgres, schema, source, effect, Some(instance)),
        _ => bail!("usage: shared-worker POSTGRES SCHEMA SOURCE EFFECT [INSTANCE]"),
    };
    // A server accepts 100 connections by default, and a dozen of these workers can run concurrently.
    let config = PostgresConfig::builder(postgres).schema(schema).store_connections(2).tx_connections(4);
    let config = config.build()?;
    let store = PostgresStore::connect(config).await.context("could not connect to the store")?;
    let (client, connection) = tokio_postgres::connect(postgres, NoTls).await?;
    tokio::spawn(connection);
    let handler = LedgerHandler { schema: schema.clone(), client: Arc::new(client) };

    let shutdown = CancellationToken::new();
    let stop = shutdown.clone();
    tokio::spawn(async move {
        let _ = tokio::io::stdin().read(&mut [0]).await;
        stop.cancel();
    });
    // A frozen worker holds its locks for this time limit.
    let policy = Policy::builder().lease(LEASE).time_limit(std::time::Duration::from_secs(15)).build()?;
    let limits = Limits { handlers: 16, ..Limits::default() };
    let worker = WorkerConfig { lanes: Lanes::None, limits, ..WorkerConfig::default() };
    match source.split_once('#').filter(|(address, _)| address.starts_with("amqp")) {
        Some((address, queue)) => {
            let config = AmqpConfig::builder(address, queue).build()?;
            let builder = AmqpWorker::builder(config).policy(policy).worker(worker).dead_letters(None);
            let builder =
                builder.inbox_mode(einmal::InboxMode::ClaimFirst).durable_retries(None).circuit_breaker(None);
            let worker = match effect.as_str() {
                "inbox" => builder.build_in_tx(store, handler)?,
                _ => builder.build(store, handler)?,
            };
            worker.run(shutdown).await?;
        }
        None => {
            let (address, topic) = source.split_once('/').context("a Kafka source must be ADDRESS/TOPIC")?;
            let mut client = ClientConfig::new();
            client.set("bootstrap.servers", address).set("group.id", topic);
            client.set("session.timeout.ms", "6000").set("heartbeat.interval.ms", "500");
            if let Some(instance) = instance {
                client.set("group.instance.id", instance);
            }
            let config =
                KafkaConfig::builder(client).topics([topic]).drain(Duration::from_secs(2)).build()?;
            let builder = KafkaWorker::builder(config).policy(policy).worker(worker).dead_letters(None);
            let builder =
                builder.inbox_mode(einmal::InboxMode::ClaimFirst).durable_retries(None).circuit_breaker(None);
            let worker = match effect.as_str() {
                "inbox" => builder.build_in_tx(store, handler)?,
                _ => builder.build(store, handler)?,
            };
            worker.run(shutdown).await?;
        }
    }
    Ok(())
}

struct LedgerHandler {
    schema: String,
    client: Arc<Client>,
}

/// How long each handler call takes. The delay gives a kill the chance to interrupt the handler.
const HANDLER_TIME: Duration = Duration::from_millis(20);

impl LedgerHandler {
    fn insert_sql(&self, table: &str, context: &Context) -> String {
        let (process, fence) = (std::process::id(), context.fence());
        format!("INSERT INTO {}.{table} VALUES ($1, {process}, {fence})", self.schema)
    }

    async fn start(&self, context: &Context) -> Result<(), Failure> {
        self.client.execute(&self.insert_sql("starts", context), &[&context.key().id().as_str()]).await?;
        tokio::time::sleep(HANDLER_TIME).await;
        Ok(())
    }
}

#[async_trait]
impl Handler for LedgerHandler {
    async fn handle(&self, context: Context) -> Result<Reply, Failure> {
        self.start(&context).await?;
        let id = context.key().id().as_str().to_owned();
        self.client.execute(&self.insert_sql("ledger", &context), &[&id]).await?;
        let (client, insert_sql) = (Arc::clone(&self.client), self.insert_sql("done", &context));
        context.after_completion(async move {
            // A missing row only weakens the check. It can't cause a false failure.
            let _ = client.execute(&insert_sql, &[&id]).await;
        });
        Ok(Reply::none())
    }
}

#[async_trait]
impl TxHandler<PostgresStore> for LedgerHandler {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        self.start(&context).await?;
        tx.execute(&self.insert_sql("ledger", &context), &[&context.key().id().as_str()]).await?;
        Ok(Reply::none())
    }
}
