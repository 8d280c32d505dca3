//! Checks that a partition error which librdkafka reports only once stays in the health until it is resolved.

use std::time::Duration;

use einmal::worker::{Ack, HealthCell};
use einmal_kafka::{KafkaConfig, KafkaConsumer};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::{Offset, TopicPartitionList};

use crate::support::{Cluster, Member, TOPIC, until};

#[tokio::test]
async fn partition_without_an_offset_stays_reported_while_others_are_read() {
    let cluster = Cluster::new(2);
    (0..2).for_each(|partition| cluster.produce(partition, 0..10));
    let mut client = cluster.client();
    client.set("group.id", "strict").set("session.timeout.ms", "4000").set("heartbeat.interval.ms", "500");
    let commit_offset_zero = |consumer: &BaseConsumer, partition| {
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(TOPIC, partition, Offset::Offset(0)).unwrap();
        consumer.commit(&list, CommitMode::Sync)
    };
    commit_offset_zero(&client.create().unwrap(), 0).unwrap();
    let mut strict = client.clone();
    strict.set("auto.offset.reset", "error").set("statistics.interval.ms", "300");
    let config = KafkaConfig::builder(strict).topics([TOPIC]).drain(Duration::from_secs(3)).build().unwrap();
    let health = HealthCell::default();
    let (source, consumer) = KafkaConsumer::start(&config, health.clone()).unwrap();
    let mut first = Member { source, consumer, health };
    until("a health issue", || first.health.read().is_degraded()).await;
    for next_batch in [10..20, 20..30] {
        first.take(10).await.into_iter().for_each(|incoming| incoming.ack.settle());
        cluster.until_committed("strict", next_batch.start).await;
        cluster.produce(0, next_batch);
    }
    assert!(first.health.read().is_degraded(), "progress on another partition cleared the issue");
    until("the name of the partition", || {
        let reasons = first.health.read().reasons;
        reasons.iter().any(|reason| reason.contains("orders [1]") && reason.contains("set an offset"))
    })
    .await;
    first.close().await;
}
