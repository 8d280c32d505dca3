//! The first worker: from a Kafka topic into a table, in the transaction of the outcome.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Context, Failure, IdSource, Identify, Policy, Reply, TxHandler};
use einmal_examples::handler::Payment;
use einmal_kafka::{KafkaConfig, KafkaWorker};
use einmal_postgres::{PostgresStore, PostgresTx};
use rdkafka::ClientConfig;
use tokio_util::sync::CancellationToken;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The cluster.
    #[arg(long, env = "EINMAL_KAFKA_BROKERS", value_name = "HOST:PORT", default_value = "127.0.0.1:9092")]
    brokers: String,
    /// The payments.
    #[arg(long, default_value = "payments")]
    topic: String,
    /// Its members share the topic.
    #[arg(long, default_value = "orders")]
    group: String,
}

struct Book;

#[async_trait]
impl TxHandler<PostgresStore> for Book {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        let payment: Payment = context.json()?;
        let account = i64::try_from(payment.account)?;
        let order = "INSERT INTO shop.orders (id, account, cents) VALUES ($1, $2, $3)";
        tx.execute(order, &[&payment.id, &account, &payment.cents]).await?;
        Ok(Reply::none())
    }
}

pub(crate) async fn run(
    args: &Args,
    policy: Policy,
    store: PostgresStore,
    shutdown: CancellationToken,
) -> Result<()> {
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", &args.brokers).set("group.id", &args.group);
    // After this time without a sign of life a worker's partitions are another's.
    client.set("session.timeout.ms", "6000");
    let config = KafkaConfig::builder(client).topics([&args.topic]).drain(Duration::from_secs(3)).build()?;
    // An order does not depend on the one before it, so that many can be booked at once.
    let worker = WorkerConfig { lanes: Lanes::None, ..WorkerConfig::default() };
    let worker = KafkaWorker::builder(config)
        .identify(Identify::new([IdSource::json_pointer("/id")]))
        .policy(policy)
        .worker(worker)
        .build_in_tx(store, Book)?;
    let summary = worker.run(shutdown).await?;
    println!("{} booked, {} repeats", summary.ran_ok, summary.duplicate);
    Ok(())
}
