//! Tests the health and recovery of a worker that can't complete joining its consumer group.

use std::time::Duration;

use einmal_kafka::KafkaWorker;
use einmal_tests::kafka::{Topic, until};
use einmal_tests::kafka_proxy::KafkaProxy;
use einmal_tests::kafka_worker::{Running, Runs, ids_of};
use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::types::RDKafkaApiKey as Api;

const NOT_A_MEMBER_REASON: &str = "has not been a member of the consumer group";

fn start(topic: &Topic, mut client: ClientConfig) -> (Running, Runs) {
    client.set("session.timeout.ms", "3500").set("statistics.interval.ms", "300");
    Running::counting(KafkaWorker::builder(topic.config(client).build().unwrap())).unwrap()
}

fn other_member(topic: &Topic) -> BaseConsumer {
    let other: BaseConsumer = topic.member().set("enable.auto.commit", "false").create().unwrap();
    other.subscribe(&[&topic.name]).unwrap();
    other
}

/// librdkafka waits up to `max.poll.interval.ms` for the `JoinGroup` response, which is longer than this test waits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_misses_a_join_response_fails_readiness_and_rejoins() {
    let test = "worker_that_misses_a_join_response_fails_readiness_and_rejoins";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let proxy = KafkaProxy::start(&topic).await.unwrap();
    let (worker, runs) = start(&topic, proxy.member(&topic));
    topic.produce(0..5).unwrap();
    worker.until_committed(&topic, &[5]).await.unwrap();

    proxy.lose(&[Api::JoinGroup]);
    let other = other_member(&topic);
    worker.until("the lost response", || Ok(proxy.lost() > 0)).await.unwrap();
    // This keeps the worker from rejoining before the test has seen its health.
    proxy.delay(&[Api::JoinGroup]);
    tokio::task::spawn_blocking(move || drop(other)).await.unwrap();
    topic.produce(5..10).unwrap();
    println!("{}", worker.until_not_ready(NOT_A_MEMBER_REASON).await.unwrap());
    proxy.resume();

    worker.until_committed(&topic, &[10]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(0..10));
    worker.until_healthy().await.unwrap();
    worker.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_waits_for_another_member_is_degraded_until_the_rebalance_ends() {
    let test = "worker_that_waits_for_another_member_is_degraded_until_the_rebalance_ends";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let other = other_member(&topic);
    let assigned = until("the other member's partition", || {
        let _ = other.poll(Duration::ZERO);
        Ok(other.assignment()?.count() == 1)
    });
    assigned.await.unwrap();

    // The other member still sends heartbeats, but it does not rejoin, because it is no longer polled.
    let (worker, _) = start(&topic, topic.member());
    let reason = worker.until_degraded(NOT_A_MEMBER_REASON).await.unwrap();
    assert!(reason.contains("waits for another member"), "{reason}");

    tokio::task::spawn_blocking(move || drop(other)).await.unwrap();
    topic.produce(0..5).unwrap();
    worker.until_committed(&topic, &[5]).await.unwrap();
    worker.until_healthy().await.unwrap();
    worker.stop().await.unwrap();
}
