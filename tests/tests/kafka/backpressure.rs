//! Checks that a consumer stays in its group when its worker is blocked for longer than `max.poll.interval.ms`.

use std::time::Duration;

use einmal::worker::{Ack, HealthCell, Source};
use einmal_kafka::KafkaConsumer;
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT, until};

/// The poll thread keeps polling while a handler runs.
#[tokio::test]
async fn handler_longer_than_the_poll_interval_keeps_its_partition() {
    let test = "handler_longer_than_the_poll_interval_keeps_its_partition";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    topic.produce(0..2).unwrap();
    let mut client = topic.member();
    client.set("session.timeout.ms", "6000").set("max.poll.interval.ms", "6500");
    let config = topic.config(client).build().unwrap();
    let (mut source, consumer) = KafkaConsumer::start(&config, HealthCell::default()).unwrap();
    let first = tokio::time::timeout(WAIT_TIMEOUT, source.next()).await.unwrap().unwrap();
    // This stands for a handler that runs for longer than `max.poll.interval.ms`.
    tokio::time::sleep(Duration::from_millis(9_000)).await;
    assert!(!first.assignment.closing.is_cancelled(), "the partition was revoked");
    first.ack.settle();
    until("the commit", || Ok(topic.committed()? == [1])).await.unwrap();
    drop(source);
    consumer.close().await.unwrap();
}

/// The poll thread also keeps polling while its queue is full and more messages wait on the broker.
#[tokio::test]
async fn backpressure_longer_than_the_poll_interval_keeps_the_partition() {
    let test = "backpressure_longer_than_the_poll_interval_keeps_the_partition";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    topic.produce(0..20).unwrap();
    let mut client = topic.member();
    client.set("session.timeout.ms", "6000").set("max.poll.interval.ms", "6500");
    let config = topic.config(client).queue(2, 1 << 20).build().unwrap();
    let (mut source, consumer) = KafkaConsumer::start(&config, HealthCell::default()).unwrap();
    let mut taken = vec![tokio::time::timeout(WAIT_TIMEOUT, source.next()).await.unwrap().unwrap()];
    // Take nothing for longer than `max.poll.interval.ms`.
    tokio::time::sleep(Duration::from_millis(9_000)).await;
    assert!(!taken[0].assignment.closing.is_cancelled(), "the partition was revoked");
    for number in 1..20 {
        let next = tokio::time::timeout(WAIT_TIMEOUT, source.next()).await.unwrap().unwrap();
        assert_eq!(next.delivery.position().offset(), Some(number), "consumption must continue in order");
        taken.push(next);
    }
    taken.into_iter().for_each(|incoming| incoming.ack.settle());
    until("the commit", || Ok(topic.committed()? == [20])).await.unwrap();
    drop(source);
    consumer.close().await.unwrap();
}
