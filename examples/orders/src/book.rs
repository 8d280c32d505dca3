//! The first worker: from a Kafka topic into a table, a batch at a time, in the transaction of its outcomes.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Answers, BatchTxHandler, Context, Failure, IdSource, Identify, Policy, Reply};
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
impl BatchTxHandler<PostgresStore> for Book {
    async fn handle(&self, batch: Vec<Context>, tx: &mut PostgresTx) -> Result<Answers, Failure> {
        let (mut ids, mut accounts, mut cents) = (Vec::new(), Vec::new(), Vec::new());
        let read = |context: &Context| {
            let payment: Payment = context.json()?;
            accounts.push(i64::try_from(payment.account)?);
            ids.push(payment.id);
            cents.push(payment.cents);
            Ok(Reply::none())
        };
        let answers = batch.iter().map(read).collect();
        let orders = "INSERT INTO shop.orders (id, account, cents) SELECT * FROM unnest($1::text[], $2::int8[], $3::int8[])";
        tx.execute(orders, &[&ids, &accounts, &cents]).await?;
        Ok(answers)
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
        .build_batch_in_tx(store, Book)?;
    let summary = worker.run(shutdown).await?;
    println!("{} booked, {} repeats", summary.ran_ok, summary.duplicate);
    Ok(())
}
