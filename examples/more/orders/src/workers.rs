//! Runs the three workers. Each is a service with one consumer, and a destination for the messages that it sends.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use einmal::relay::DeliveryPolicy;
use einmal_app::kafka::rdkafka::ClientConfig;
use einmal_app::kafka::rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use einmal_app::postgres::{PostgresConfig, PostgresStore};
use einmal_app::{Consumer, Kafka, KafkaTopics, Policy, RabbitMq, Service, handler, store};

use crate::{Cli, handlers};

const SECOND: Duration = Duration::from_secs(1);

pub(crate) async fn book(cli: &Cli, payments: &str, group: &str, topic: &str) -> Result<()> {
    create_topics(cli, topic).await?;
    let orders = Kafka::new(&cli.brokers).destination_builder(topic).policy(delivery_policy(cli)).build()?;
    Service::builder(postgres(cli).await?)
        .consume(by_account(cli, payments, group)?.id_at("/id"), handler(handlers::book))
        .destination("orders", orders)
        .run()
        .await
}

pub(crate) async fn ship(cli: &Cli, name: &str) -> Result<()> {
    let shipments =
        RabbitMq::new(&cli.amqp).destination_builder(name).policy(delivery_policy(cli)).build()?;
    Service::builder(postgres(cli).await?)
        .consume(by_account(cli, name, name)?, handler(handlers::ship))
        .destination("shipments", shipments)
        .run()
        .await
}

pub(crate) async fn notify(cli: &Cli, folder: &Path, queue: &str) -> Result<()> {
    let shipments = RabbitMq::new(&cli.amqp).queue(queue).declare().order_by_header("account");
    Service::builder(store::sled(folder).await?)
        .consume(shipments.policy(policy(cli)?), handler(handlers::notify))
        .destination("notices", handlers::Print)
        .run()
        .await
}

/// Returns a consumer that handles each account's messages in order, and different accounts concurrently.
fn by_account(cli: &Cli, topic: &str, group: &str) -> Result<Consumer<KafkaTopics>> {
    let consumer = Kafka::new(&cli.brokers).topic(topic).group(group).order_by_key().policy(policy(cli)?);
    Ok(consumer
        .dead_letter_topic(format!("{topic}.dead-letter"))
        // After this time without a heartbeat, a worker's partitions are reassigned.
        .set("session.timeout.ms", "6000")
        .set("heartbeat.interval.ms", "1000")
        .configure_client(|client| client.drain(3 * SECOND)))
}

fn policy(cli: &Cli) -> Result<Policy> {
    // The store must retain outcomes for longer than the topic retains messages, which is 7 days by default.
    Ok(Policy::builder().lease(cli.lease).retention(8 * 86_400 * SECOND).build()?)
}

/// Returns a delivery policy that makes the relay's lease match `--lease`. A relay's lease is three times its time
/// limit.
fn delivery_policy(cli: &Cli) -> DeliveryPolicy {
    DeliveryPolicy { time_limit: (cli.lease / 3).clamp(2 * SECOND, 60 * SECOND), ..DeliveryPolicy::default() }
}

/// Creates `topic` and its dead-letter topic.
async fn create_topics(cli: &Cli, topic: &str) -> Result<()> {
    let admin: AdminClient<_> = ClientConfig::new().set("bootstrap.servers", &cli.brokers).create()?;
    let dead_letters = format!("{topic}.dead-letter");
    // A replication factor of -1 selects the broker's default.
    let [orders, dead_letters] =
        [topic, &dead_letters].map(|name| NewTopic::new(name, 6, TopicReplication::Fixed(-1)));
    let new = [orders, dead_letters.set("max.message.bytes", "2097152")];
    // The result is ignored, because the topics usually exist already. A missing topic is reported in the log.
    let _ = admin.create_topics(&new, &AdminOptions::new()).await;
    Ok(())
}

async fn postgres(cli: &Cli) -> Result<PostgresStore> {
    // The connections of all workers must fit within the server's `max_connections`, which is 100 by default.
    let config = PostgresConfig::builder(&cli.database).tx_connections(8).build()?;
    Ok(PostgresStore::migrate_and_connect(config).await?)
}
