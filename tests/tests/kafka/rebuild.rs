//! Tests that a rebuild waits for the previous group. Each worker has its own store, so only the broker can tell.

use einmal::Position;
use einmal::worker::Rebuild;
use einmal_kafka::KafkaWorker;
use einmal_tests::kafka::Topic;
use einmal_tests::kafka_proxy::KafkaProxy;
use einmal_tests::kafka_worker::{Running, Runs};
use rdkafka::ClientConfig;
use rdkafka::types::RDKafkaApiKey as Api;

async fn start_old(topic: &Topic) -> Running {
    let (old, _) = Running::by_header(topic).unwrap();
    topic.produce(0..5).unwrap();
    old.until_committed(topic, &[5]).await.unwrap();
    old
}

async fn start_blocked(
    topic: &Topic,
    mut client: ClientConfig,
    rebuild: Rebuild,
    reason: &str,
) -> (Running, Runs) {
    client.set("group.id", format!("{}-2", topic.name));
    let builder = KafkaWorker::builder(topic.config(client).build().unwrap()).rebuilds(rebuild);
    let (new, runs) = Running::counting(builder).unwrap();
    let is_blocked = || {
        assert_eq!(runs.ids(), 0, "the rebuild runs beside the old consumer");
        Ok(new.worker().health().read().reasons.concat().contains(reason))
    };
    new.until(reason, is_blocked).await.unwrap();
    (new, runs)
}

async fn take_over(topic: &Topic, old: Running, (new, runs): (Running, Runs)) {
    old.stop().await.unwrap();
    // One of the five messages is a duplicate.
    new.until("the rebuild", || Ok(runs.ids() == 4)).await.unwrap();
    new.stop().await.unwrap();
    assert_eq!(topic.committed().unwrap(), [5]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebuild_waits_for_a_group_with_the_consumer_protocol() {
    let test = "rebuild_waits_for_a_group_with_the_consumer_protocol";
    let Some(mut topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    topic.use_consumer_protocol().await.unwrap();
    let old = start_old(&topic).await;
    let new = start_blocked(&topic, topic.member(), Rebuild::new(&topic.name), "still running").await;
    take_over(&topic, old, new).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebuild_with_stated_positions_waits_for_the_group() {
    let test = "rebuild_with_stated_positions_waits_for_the_group";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let old = start_old(&topic).await;
    let rebuild = Rebuild::new(&topic.name).up_to([Position::in_log(topic.name.as_str(), 0, 5)]);
    let new = start_blocked(&topic, topic.member(), rebuild, "still running").await;
    take_over(&topic, old, new).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebuild_waits_while_the_state_of_the_group_is_unknown() {
    let test = "rebuild_waits_while_the_state_of_the_group_is_unknown";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let old = start_old(&topic).await;
    let proxy = KafkaProxy::start(&topic).await.unwrap();
    proxy.lose(&[Api::DescribeGroups]);
    let new = start_blocked(&topic, proxy.member(&topic), Rebuild::new(&topic.name), "can't be read").await;
    proxy.resume();
    take_over(&topic, old, new).await;
}
