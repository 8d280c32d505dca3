//! Checks that a graceful shutdown leaves the group for a dynamic member, but not for a static one.

use einmal::worker::{HealthCell, Source};
use einmal_kafka::{KafkaConsumer, KafkaWorker};
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT};
use einmal_tests::kafka_worker::Running;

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
        let next = tokio::time::timeout(std::time::Duration::from_secs(1), source.next());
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
    tokio::time::timeout(WAIT_TIMEOUT, second.close()).await.unwrap().unwrap();
    restarted.until_committed(&topic, &[(produced + 20) / 2; 2]).await.unwrap();
    restarted.stop().await.unwrap();
}
