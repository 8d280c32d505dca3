//! Tests that consumers and producers whose client has stopped working recover by themselves.

use einmal::claim::Fence;
use einmal::{
    DeadLetter, DeadLetters, DedupKey, Delivery, FailReason, MessageId, Position, Scope, Timestamp,
};
use einmal_kafka::{DeadLetterTopic, KafkaDeadLetters, KafkaDestination, KafkaWorker};
use einmal_services::wait::until_async;
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT};
use einmal_tests::kafka_proxy::KafkaProxy;
use einmal_tests::kafka_worker::{Running, Runs, ids_of};
use einmal_tests::running::until;
use rdkafka::ClientConfig;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::types::RDKafkaApiKey as Api;

use crate::support::relay::{TestRelay, message, unlimited_attempts};

fn start(topic: &Topic, client: ClientConfig) -> (Running, Runs) {
    Running::counting(KafkaWorker::builder(topic.config(client).build().unwrap())).unwrap()
}

/// Starts a member whose coordinator seems to move just after the assignment, as when a broker restarts. librdkafka
/// never repeats the request for the committed offsets.
async fn start_without_offsets(topic: &Topic, proxy: &KafkaProxy) -> (Running, Runs) {
    proxy.fail_offset_fetches(Code::NotCoordinator as i16);
    let (worker, runs) = start(topic, proxy.member(topic));
    worker.until_not_ready("Failed to fetch committed offsets").await.unwrap();
    proxy.resume();
    (worker, runs)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_offsets_reads_again() {
    let test = "member_without_offsets_reads_again";
    let Some(topic) = Topic::for_test(test, 2, &[]).await.unwrap() else { return };
    let proxy = KafkaProxy::start(&topic).await.unwrap();
    topic.produce(0..10).unwrap();
    let (worker, runs) = start_without_offsets(&topic, &proxy).await;
    worker.until_committed(&topic, &[5, 5]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(0..10));
    worker.until_healthy().await.unwrap();
    worker.stop().await.unwrap();
}

/// The stalled member also never completes its revocation, while the new one is healthy and has no partition.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_member_releases_a_partition_to_a_new_one() {
    let test = "stalled_member_releases_a_partition_to_a_new_one";
    let Some(mut topic) = Topic::for_test(test, 2, &[]).await.unwrap() else { return };
    topic.use_consumer_protocol().await.unwrap();
    let proxy = KafkaProxy::start(&topic).await.unwrap();
    let (old, _) = start_without_offsets(&topic, &proxy).await;
    let description = topic.describe_group();
    assert!(description.contains("assigned [0, 1], target [0, 1]"), "{description}");
    let (new, _) = start(&topic, topic.member());
    topic.produce(0..10).unwrap();
    new.until("a message for the new member", || Ok(new.worker().summary().received > 0)).await.unwrap();
    new.until_committed(&topic, &[5, 5]).await.unwrap();
    for member in [old, new] {
        member.until_healthy().await.unwrap();
        member.stop().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn static_member_reads_again_after_a_lost_fetch_response() {
    let test = "static_member_reads_again_after_a_lost_fetch_response";
    let Some(topic) = Topic::for_test(test, 2, &[]).await.unwrap() else { return };
    let proxy = KafkaProxy::start(&topic).await.unwrap();
    let mut client = proxy.member(&topic);
    // Otherwise librdkafka reconnects after a minute.
    client.set("socket.timeout.ms", "300000").set("group.instance.id", "static");
    let (worker, runs) = start(&topic, client);
    topic.produce(0..4).unwrap();
    worker.until_committed(&topic, &[2, 2]).await.unwrap();
    proxy.lose(&[Api::Fetch]);
    worker.until("the lost response", || Ok(proxy.lost() > 0)).await.unwrap();
    proxy.resume();
    topic.produce(4..10).unwrap();
    worker.until_committed(&topic, &[5, 5]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(0..10));
    worker.until_healthy().await.unwrap();
    worker.stop().await.unwrap();
}

/// Returns settings with which a client soon notices that the broker is hidden. By default it then often, but not
/// always, returns to `bootstrap.servers`.
fn refreshing(topic: &Topic, proxy: &KafkaProxy) -> ClientConfig {
    let mut client = proxy.member(topic);
    client.set("topic.metadata.refresh.interval.ms", "100").set("metadata.recovery.strategy", "none");
    client
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_reads_again_after_metadata_without_brokers() {
    let test = "member_reads_again_after_metadata_without_brokers";
    let Some(topic) = Topic::for_test(test, 2, &[]).await.unwrap() else { return };
    let proxy = KafkaProxy::start(&topic).await.unwrap();
    let mut client = refreshing(&topic, &proxy);
    // The member then loses its partitions before they can count as stalled.
    client.set("session.timeout.ms", "3500");
    let (worker, runs) = start(&topic, client);
    topic.produce(0..4).unwrap();
    worker.until_committed(&topic, &[2, 2]).await.unwrap();
    proxy.hide_broker();
    worker.until_not_ready("has not been a member").await.unwrap();
    proxy.resume();
    topic.produce(4..10).unwrap();
    worker.until_committed(&topic, &[5, 5]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(0..10));
    worker.until_healthy().await.unwrap();
    worker.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn destination_sends_again_after_metadata_without_brokers() {
    let test = "destination_sends_again_after_metadata_without_brokers";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let proxy = KafkaProxy::start(&topic).await.unwrap();
    let destination = KafkaDestination::builder(refreshing(&topic, &proxy), &topic.name);
    let relay = TestRelay::start(destination.policy(unlimited_attempts()).build().unwrap());
    relay.send([message()]).await;
    relay.until_sent(1, 0).await;
    forget_brokers(&proxy).await;
    relay.send([message()]).await;
    relay.until_sent(2, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_are_published_again_after_metadata_without_brokers() {
    let test = "dead_letters_are_published_again_after_metadata_without_brokers";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let proxy = KafkaProxy::start(&topic).await.unwrap();
    let mut client = refreshing(&topic, &proxy);
    client.set("delivery.timeout.ms", "2000");
    let publisher = KafkaDeadLetters::new(&client, DeadLetterTopic::Fixed(topic.name.clone())).unwrap();
    let key = DedupKey::new(Scope::new("test").unwrap(), MessageId::new("a").unwrap());
    let delivery = Delivery::new(Position::in_log("orders", 0, 0), None);
    let dead = DeadLetter::from_operation(
        delivery,
        key,
        Fence::new(1),
        FailReason::Attempts,
        Timestamp::from_micros(1),
    );
    let is_published = async || publisher.publish(dead.clone()).await.is_ok();
    until_async("the first dead letter", WAIT_TIMEOUT, is_published).await;
    forget_brokers(&proxy).await;
    until_async("the second dead letter", WAIT_TIMEOUT, is_published).await;
}

/// Sends one response without brokers to the proxy's only client.
async fn forget_brokers(proxy: &KafkaProxy) {
    proxy.hide_broker();
    until("metadata without brokers", || Ok(proxy.lost() > 0)).await.unwrap();
    proxy.resume();
}
