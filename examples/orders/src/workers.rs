//! Builds the three workers. Each runs together with a relay, which delivers the messages that its handler sends.

use std::path::Path;
use std::time::Duration;

use anyhow::{Error, Result};
use einmal::outbox::Outbox;
use einmal::relay::{DeliveryPolicy, Relay};
use einmal::worker::{Adapter, Lanes, Summary, WorkerBuilder, WorkerConfig};
use einmal::{IdSource, Identify, Policy, SledConfig, SledStore};
use einmal_amqp::{AmqpConfig, AmqpDestination, AmqpWorker, OrderKey, Queues};
use einmal_examples::signals;
use einmal_kafka::{KafkaConfig, KafkaDestination, KafkaWorker, KafkaWorkerBuilder};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use futures_util::TryFutureExt;
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use tokio_util::sync::CancellationToken;

use crate::Cli;
use crate::handlers::{Book, Notify, Print, Ship};

const SECOND: Duration = Duration::from_secs(1);

pub(crate) async fn book(cli: &Cli, payments: &str, group: &str, topic: &str) -> Result<()> {
    let admin: AdminClient<_> = client(cli).create()?;
    // The result is ignored, because the topics usually exist already. A missing topic is reported in the log.
    let dead_letters = format!("{topic}.dead-letter");
    // A replication factor of -1 selects the broker's default.
    let [orders, dead_letters] =
        [topic, &dead_letters].map(|name| NewTopic::new(name, 6, TopicReplication::Fixed(-1)));
    let new = [orders, dead_letters.set("max.message.bytes", "2097152")];
    let _ = admin.create_topics(&new, &AdminOptions::new()).await;
    drop(admin);

    let store = postgres(cli).await?;
    let worker = order_by_account(cli, kafka(cli, payments, group)?, "orders")?
        .identify(Identify::new([IdSource::json_pointer("/id")]))
        .build_batch_in_tx(store.clone(), Book)?;
    let orders = KafkaDestination::builder(client(cli), topic).policy(delivery_policy(cli)).build()?;
    let relay = Relay::builder(store).destination("orders", orders).build()?;
    let summary = run_with_relay(relay, |stop| worker.run(stop)).await?;
    println!("{} booked, {} duplicates", summary.ran_ok, summary.duplicate);
    Ok(())
}

pub(crate) async fn ship(cli: &Cli, name: &str) -> Result<()> {
    let store = postgres(cli).await?;
    let worker = order_by_account(cli, kafka(cli, name, name)?, "shipments")?
        .build_batch_in_tx(store.clone(), Ship)?;
    let shipments = AmqpDestination::queue(&cli.amqp, name).policy(delivery_policy(cli)).build()?;
    let relay = Relay::builder(store).destination("shipments", shipments).build()?;
    println!("{} shipped", run_with_relay(relay, |stop| worker.run(stop)).await?.ran_ok);
    Ok(())
}

pub(crate) async fn notify(cli: &Cli, folder: &Path, queue: &str) -> Result<()> {
    let store = SledStore::open(SledConfig::new(folder)?).await?;
    let config = AmqpConfig::builder(&cli.amqp, queue).declare(Queues::quorum());
    let config = config.order_key(OrderKey::Header("account".to_owned())).build()?;
    let worker =
        order_by_account(cli, AmqpWorker::builder(config), "notices")?.build_in_tx(store.clone(), Notify)?;
    let relay = Relay::builder(store).destination("notices", Print).build()?;
    println!("{} notified", run_with_relay(relay, |stop| worker.run(stop)).await?.ran_ok);
    Ok(())
}

/// Configures a worker to handle each account's messages in order, and different accounts concurrently.
fn order_by_account<A: Adapter>(
    cli: &Cli,
    builder: WorkerBuilder<A>,
    sends_to: &str,
) -> Result<WorkerBuilder<A>> {
    // The store must retain outcomes for longer than the topic retains messages, which is 7 days by default.
    let policy = Policy::builder().lease(cli.lease).retention(8 * 86_400 * SECOND).build()?;
    let worker = WorkerConfig { lanes: Lanes::Key, ..WorkerConfig::default() };
    Ok(builder.policy(policy).worker(worker).outbox(Outbox::new([sends_to])))
}

/// Runs a worker and a relay until a signal arrives or one of them fails.
async fn run_with_relay<W, E>(relay: Relay, worker: impl FnOnce(CancellationToken) -> W) -> Result<Summary>
where
    W: Future<Output = Result<Summary, E>>,
    E: Into<Error>,
{
    let stop = CancellationToken::new();
    signals::watch(stop.clone())?;
    let (worker, relay) = (Box::pin(worker(stop.clone())), relay.run(stop));
    Ok(tokio::try_join!(worker.err_into::<Error>(), relay.err_into())?.0)
}

/// Returns a delivery policy that makes the relay's lease match `--lease`. A relay's lease is three times its time
/// limit.
fn delivery_policy(cli: &Cli) -> DeliveryPolicy {
    DeliveryPolicy { time_limit: (cli.lease / 3).clamp(2 * SECOND, 60 * SECOND), ..DeliveryPolicy::default() }
}

fn client(cli: &Cli) -> ClientConfig {
    ClientConfig::new().set("bootstrap.servers", &cli.brokers).clone()
}

fn kafka(cli: &Cli, topic: &str, group: &str) -> Result<KafkaWorkerBuilder> {
    let mut client = client(cli);
    // After this time without a heartbeat, a worker's partitions are reassigned.
    client.set("group.id", group).set("session.timeout.ms", "6000").set("heartbeat.interval.ms", "1000");
    Ok(KafkaWorker::builder(KafkaConfig::builder(client).topics([topic]).drain(3 * SECOND).build()?))
}

async fn postgres(cli: &Cli) -> Result<PostgresStore> {
    // The connections of all workers must fit within the server's `max_connections`, which is 100 by default.
    let config = PostgresConfig::builder(&cli.database).tx_connections(8).build()?;
    migrate(&config).await?;
    Ok(PostgresStore::connect(config).await?)
}
