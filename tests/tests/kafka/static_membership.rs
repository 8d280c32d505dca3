//! Tests the restart and the fencing of static members under the classic group protocol.

use einmal::worker::{Ack, HealthCell, Source};
use einmal_kafka::{KafkaConsumer, KafkaWorker};
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT, until};
use einmal_tests::kafka_proxy::KafkaProxy;
use einmal_tests::kafka_worker::{Running, ids_of};
use rdkafka::types::RDKafkaApiKey as Api;
use tokio::time::timeout;

/// The session timeout is longer than any wait in this test. So a partition moves only if its owner leaves the group.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn static_member_restarts_without_a_rebalance_and_dynamic_member_leaves_immediately() {
    let test = "static_member_restarts_without_a_rebalance_and_dynamic_member_leaves_immediately";
    let Some(topic) = Topic::for_test(test, 2, &[]).await.unwrap() else { return };
    let mut client = topic.member();
    client.set("session.timeout.ms", "300000");
    let dynamic = topic.config(client.clone()).build().unwrap();
    client.set("group.instance.id", "first");
    let join = || Running::counting(KafkaWorker::builder(topic.config(client.clone()).build().unwrap()));

    let (first, runs) = join().unwrap();
    topic.produce(0..4).unwrap();
    first.until_committed(&topic, &[2, 2]).await.unwrap();
    let (mut source, second) = KafkaConsumer::start(&dynamic, HealthCell::default()).unwrap();
    // Hold a delivery of the partition that moved from the first member to the second.
    let mut produced = 4;
    let held = loop {
        topic.produce(produced..produced + 2).unwrap();
        produced += 2;
        let next = timeout(std::time::Duration::from_secs(1), source.next());
        if let Ok(next) = next.await {
            break next.unwrap();
        }
    };
    let moved_partition = usize::try_from(held.delivery.position().partition().unwrap()).unwrap();
    let has_committed = |count: usize| {
        let committed = topic.committed().unwrap();
        committed[1 - moved_partition] == count / 2
    };
    first.until("the first member to commit its partition", || Ok(has_committed(produced))).await.unwrap();
    first.stop().await.unwrap();
    let before = runs.ids();
    assert!(before > 0);

    let (restarted, runs) = join().unwrap();
    topic.produce(produced..produced + 20).unwrap();
    restarted
        .until("the restarted member to commit its partition", || Ok(has_committed(produced + 20)))
        .await
        .unwrap();
    assert_eq!(runs.again(), 0);
    assert!(!held.assignment.closing.is_cancelled(), "the restart caused a rebalance");

    // When the dynamic member leaves, the static one gets both partitions.
    drop((held, source));
    timeout(WAIT_TIMEOUT, second.close()).await.unwrap().unwrap();
    restarted.until_committed(&topic, &[(produced + 20) / 2; 2]).await.unwrap();
    restarted.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn static_member_rejoins_if_its_own_request_fences_it_and_stops_if_another_consumer_does() {
    let test = "static_member_rejoins_if_its_own_request_fences_it_and_stops_if_another_consumer_does";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let proxy = KafkaProxy::start(&topic).await.unwrap();
    let config = topic.config(proxy.member(&topic).set("group.instance.id", "same").clone()).build().unwrap();
    proxy.lose(&[Api::JoinGroup]);
    let (first, runs) = Running::counting(KafkaWorker::builder(config.clone())).unwrap();
    first.until("the lost response", || Ok(proxy.lost() > 0)).await.unwrap();
    proxy.resume();
    proxy.cut();
    topic.produce(0..5).unwrap();
    first.until_committed(&topic, &[5]).await.unwrap();

    proxy.replay_first_join().await.unwrap();
    topic.produce(5..10).unwrap();
    first.until_committed(&topic, &[10]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(0..10));
    first.until_healthy().await.unwrap();

    let (second, _) = Running::counting(KafkaWorker::builder(config)).unwrap();
    let error = format!("{:#}", first.end().await.unwrap_err());
    assert!(error.contains("each replica has its own ID") && !error.contains("by other consumer"), "{error}");
    topic.produce(10..15).unwrap();
    second.until_committed(&topic, &[15]).await.unwrap();
    second.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn static_member_that_is_fenced_after_a_session_timeout_rejoins() {
    let test = "static_member_that_is_fenced_after_a_session_timeout_rejoins";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let proxy = KafkaProxy::start(&topic).await.unwrap();
    let mut client = proxy.member(&topic);
    client.set("group.instance.id", "only").set("session.timeout.ms", "3500");
    let (mut source, consumer) =
        KafkaConsumer::start(&topic.config(client).build().unwrap(), HealthCell::default()).unwrap();
    let mut next = async || timeout(WAIT_TIMEOUT, source.next()).await.unwrap().unwrap();
    topic.produce(0..1).unwrap();
    let held = next().await;
    proxy.delay(&[Api::Heartbeat]);
    timeout(WAIT_TIMEOUT, held.assignment.closing.cancelled()).await.unwrap();
    drop(held);
    proxy.resume();

    let held = next().await;
    proxy.replay_first_join().await.unwrap();
    held.ack.settle();
    next().await.ack.settle();
    until("the commit", || Ok(topic.committed()? == [1])).await.unwrap();
    consumer.close().await.unwrap();
}
