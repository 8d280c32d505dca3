//! Records the metadata that the release's consumers leave in their commits, which a broker retains across upgrades.

use std::time::Duration;

use anyhow::{Context as _, Result};
use einmal::DedupStore;
use einmal_app::postgres::PostgresTx;
use einmal_app::{Context, IntoHandler, Kafka, Service, handler, store};
use einmal_tests::kafka::Topic;
use rdkafka::TopicPartitionList;
use rdkafka::consumer::{BaseConsumer, Consumer};

use crate::servers;
use crate::service::until;

/// This number is written differently in decimal and in hexadecimal.
const MESSAGES: usize = 21;

/// Returns the line `<kind> <committed offset> <metadata>` for each kind of consumer.
pub async fn lines(brokers: &str) -> Result<String> {
    let folder = einmal_services::server_folder()?;
    let server = servers::start_postgres(folder.path())?;
    let postgres = store::postgres(server.address()).await?;
    let sled = store::sled(folder.path().join("sled")).await?;
    let inbox = last_commit(brokers, "postgres-inbox", postgres, handler(with_transaction)).await?;
    let postgres = store::postgres(server.address()).await?;
    let plain = last_commit(brokers, "postgres", postgres, handler(without_transaction)).await?;
    let embedded = last_commit(brokers, "sled", sled, handler(without_transaction)).await?;
    Ok([inbox, plain, embedded].concat())
}

async fn with_transaction(_: Context, tx: &mut PostgresTx) -> Result<()> {
    tx.execute("SELECT 1", &[]).await?;
    Ok(())
}

async fn without_transaction(_: Context) -> Result<()> {
    Ok(())
}

/// Consumes a new topic, shuts down gracefully, and returns the line for the last commit.
async fn last_commit<S: DedupStore + Clone>(
    brokers: &str,
    kind: &str,
    store: S,
    handler: impl IntoHandler<S>,
) -> Result<String> {
    let topic = Topic::create(brokers.to_owned(), kind, 1, &[]).await?;
    topic.produce(0..MESSAGES)?;
    let consumer = Kafka::from_vars([("KAFKA_BROKERS", brokers)])?.subscribe(&topic.name, &topic.name);
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let committed = async {
        let _stop = stop;
        until("all messages are committed", async || Ok(topic.committed()? == [MESSAGES])).await
    };
    let service = Service::builder(store).consume(consumer, handler);
    tokio::try_join!(committed, async {
        anyhow::Ok(service.run_until(async { drop(stopped.await) }).await?)
    })?;

    let observer: BaseConsumer = topic.client().set("group.id", &topic.name).create()?;
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition(&topic.name, 0);
    let commits = observer.committed_offsets(partitions, Duration::from_secs(30))?;
    let commit = commits.find_partition(&topic.name, 0).context("the partition is missing")?;
    let offset = commit.offset().to_raw().context("no offset is committed")?;
    Ok(format!("{kind} {offset} {}\n", commit.metadata()))
}
