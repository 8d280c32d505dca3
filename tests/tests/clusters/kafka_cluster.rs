//! Three Kafka brokers, with a killed leader and a rolling restart.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use anyhow::{Context, Result};
use einmal_app::Kafka;
use einmal_services::wait::Wait;
use einmal_services::{Service, address_or_skip, skip};
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT};
use einmal_tests::kafka_broker::{DedicatedBroker, NO_DEDICATED_BROKER};
use futures_util::future::try_join_all;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaError;
use rdkafka::message::Headers;
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{Message, Offset, TopicPartitionList};
use rustix::process::Signal;

use crate::ledger::{Ledger, Payment, Publisher, Receipt, Receipts, slow_wait};

const PARTITIONS: i32 = 3;

/// The ID of the leader, for each topic and partition.
type Leaders = BTreeMap<(String, i32), i32>;

struct Payments {
    producer: FutureProducer,
    topic: String,
}

impl Publisher for Payments {
    async fn publish(&mut self, payments: &[Payment]) -> Result<()> {
        let mut deliveries = Vec::new();
        for payment in payments {
            let (key, payload) = (payment.account.to_string(), serde_json::to_vec(payment)?);
            let record = FutureRecord::to(&self.topic).partition(payment.account % PARTITIONS);
            let delivery = self.producer.send_result(record.key(&key).payload(&payload));
            deliveries.push(delivery.map_err(|(error, _)| error)?);
        }
        for delivery in try_join_all(deliveries).await? {
            delivery.map_err(|(error, _)| error)?;
        }
        Ok(())
    }
}

struct Cluster {
    brokers: Vec<DedicatedBroker>,
    payments: Topic,
    receipts: Topic,
}

impl Cluster {
    /// Waits until every partition, including those of the offsets, has exactly the brokers `ids` in sync, and one of
    /// them as its leader. Returns the leaders of the payments and the receipts.
    async fn until_in_sync(&self, ids: &[i32]) -> Result<Leaders> {
        let mut wait = slow_wait("the leaders and the in-sync replicas");
        loop {
            let client: BaseConsumer = self.payments.client().create()?;
            let (mut leaders, mut pending) = (Leaders::new(), Vec::new());
            let metadata = client.fetch_metadata(None, Duration::from_secs(2));
            for topic in metadata.iter().flat_map(|metadata| metadata.topics()) {
                for partition in topic.partitions() {
                    let (leader, in_sync) = (partition.leader(), partition.isr());
                    assert_eq!(partition.replicas().len(), 3, "the replicas of {}", topic.name());
                    if in_sync.len() != ids.len()
                        || !in_sync.iter().chain([&leader]).all(|id| ids.contains(id))
                    {
                        pending.push(format!("{}: leader {leader}, in sync {in_sync:?}", topic.name()));
                    } else if [&self.payments, &self.receipts].iter().any(|own| own.name == topic.name()) {
                        leaders.insert((topic.name().to_owned(), partition.id()), leader);
                    }
                }
            }
            if pending.is_empty() && leaders.len() == self.payments.partitions + self.receipts.partitions {
                return Ok(leaders);
            }
            wait.sleep()
                .await
                .with_context(|| format!("expected {ids:?}: {pending:?}, {:?}", metadata.err()))?;
        }
    }

    /// Stops a broker with `signal`, and starts it again once the service has worked without it. Returns the
    /// partitions that got another leader.
    async fn restart(&mut self, ledger: &Ledger, id: i32, signal: Signal) -> Result<HashSet<(String, i32)>> {
        let before = self.until_in_sync(&[1, 2, 3]).await?;
        let index = usize::try_from(id - 1)?;
        ledger.while_busy(|| self.brokers[index].signal(signal)).await?;
        self.brokers[index].wait()?;
        let others: Vec<_> = (1..=3).filter(|other| *other != id).collect();
        let after = self.until_in_sync(&others).await?;
        println!("{signal:?} to broker {id}: leaders {:?}, then {:?}", before.values(), after.values());
        ledger.until_progress(self).await?;

        self.brokers[index].run().await?;
        self.until_in_sync(&[1, 2, 3]).await?;
        ledger.until_healthy().await?;
        let moved = before.into_iter().filter(|(partition, leader)| *leader == id && after[partition] != id);
        Ok(moved.map(|(partition, _)| partition).collect())
    }

    async fn until_all_committed(&self) -> Result<()> {
        let ends = (0..PARTITIONS).map(|partition| Ok(self.payments.bounds(partition)?.1));
        let ends = ends.collect::<Result<Vec<_>>>()?;
        let mut wait = slow_wait("the offsets to reach the ends of the partitions");
        loop {
            let committed = self.payments.committed()?;
            if committed == ends {
                return Ok(());
            }
            wait.sleep().await.with_context(|| format!("committed {committed:?} of {ends:?}"))?;
        }
    }
}

impl Receipts for Cluster {
    async fn receipts(&mut self) -> Vec<Receipt> {
        let mut client = self.receipts.client();
        client
            .set("group.id", "nobody")
            .set("enable.auto.commit", "false")
            .set("enable.partition.eof", "true");
        let reader: BaseConsumer = client.set("fetch.wait.max.ms", "10").create().unwrap();
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_range(&self.receipts.name, 0, PARTITIONS - 1);
        partitions.set_all_offsets(Offset::Beginning).unwrap();
        reader.assign(&partitions).unwrap();
        let (mut receipts, mut ended) = (Vec::new(), HashSet::new());
        let mut wait = Wait::new("the end of the receipts", WAIT_TIMEOUT);
        while ended.len() < self.receipts.partitions {
            match reader.poll(Duration::from_millis(100)) {
                Some(Ok(message)) => {
                    let id = message.headers().unwrap().iter().find(|header| header.key == "message-id");
                    let message_id = String::from_utf8(id.unwrap().value.unwrap().to_vec()).unwrap();
                    receipts.push(Receipt { message_id, payload: message.payload().unwrap().to_vec() });
                }
                Some(Err(KafkaError::PartitionEOF(partition))) => {
                    ended.insert(partition);
                }
                // The client also reports that it can't reach a stopped broker.
                Some(Err(_)) | None => wait.sleep().await.unwrap(),
            }
        }
        receipts
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_leader_and_rolling_restart_lose_double_and_reorder_nothing() -> Result<()> {
    let test = "kafka_cluster";
    let Some(postgres) = address_or_skip(Service::Postgres, test) else { return Ok(()) };
    let Some(brokers) = DedicatedBroker::start_cluster().await? else {
        skip(test, Service::Kafka, NO_DEDICATED_BROKER);
        return Ok(());
    };
    let servers = Vec::from_iter(brokers.iter().map(|broker| broker.proxy.address().to_string())).join(",");
    let (partitions, settings) = (usize::try_from(PARTITIONS)?, [("min.insync.replicas", "2")]);
    let topic = |name| Topic::create_replicated(servers.clone(), name, partitions, 3, &settings);
    let mut cluster =
        Cluster { brokers, payments: topic("payments").await?, receipts: topic("receipts").await? };
    cluster.until_in_sync(&[1, 2, 3]).await?;

    let (payments, receipts) = (cluster.payments.name.clone(), cluster.receipts.name.clone());
    let producer = cluster.payments.client().set("enable.idempotence", "true").create()?;
    let publisher = Payments { producer, topic: payments.clone() };
    let kafka = Kafka::new(servers);
    let consumer = kafka.subscribe(&payments, &payments).order_by_key();
    let mut ledger = Ledger::start(&postgres, consumer, kafka.destination(&receipts)?, publisher).await?;
    ledger.until_progress(&mut cluster).await?;
    for partition in 0..PARTITIONS {
        assert!(cluster.receipts.bounds(partition)?.1 > 0, "partition {partition} gets no receipts");
    }

    // In a new cluster, each broker leads one partition of each topic.
    let leaders = cluster.until_in_sync(&[1, 2, 3]).await?;
    let moved = cluster.restart(&ledger, leaders[&(payments.clone(), 0)], Signal::KILL).await?;
    for topic in [&payments, &receipts] {
        assert!(moved.iter().any(|(name, _)| name == topic), "the kill changed no leader of {topic}");
    }

    let mut moved = HashSet::new();
    for id in 1..=3 {
        moved.extend(cluster.restart(&ledger, id, Signal::TERM).await?);
    }
    assert_eq!(moved, leaders.into_keys().collect(), "the rolling restart must change every leader");

    ledger.until_progress(&mut cluster).await?;
    ledger.end_load(&mut cluster).await?;
    cluster.until_all_committed().await?;
    ledger.check(&mut cluster).await
}
