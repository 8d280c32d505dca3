//! Topics that are deleted and recreated so quickly that a running consumer never sees them missing, and other reuse
//! of offsets.

use einmal::MemoryStore;
use einmal::worker::{Ack, HealthCell, Source};
use einmal_kafka::{KafkaConsumer, KafkaWorker};
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT, until};
use einmal_tests::kafka_proxy::KafkaProxy;
use einmal_tests::kafka_worker::{Running, Runs, ids_of};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::types::RDKafkaApiKey as Api;
use rdkafka::{Offset, TopicPartitionList};

/// Replaces a topic of ten consumed messages with one of `count` messages in `partitions` partitions.
async fn recreate_under_a_worker(test: &str, settings: &[(&str, &str)], partitions: usize, count: usize) {
    let Some(mut topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let proxy = KafkaProxy::start(&topic).await.unwrap();
    topic.produce(0..10).unwrap();
    let (first, _) = Running::by_header(&topic).unwrap();
    first.until_committed(&topic, &[10]).await.unwrap();
    first.stop().await.unwrap();

    let mut client = proxy.member(&topic);
    for (name, value) in settings {
        client.set(*name, *value);
    }
    let (worker, runs) =
        Running::counting(KafkaWorker::builder(topic.config(client).build().unwrap())).unwrap();
    topic.produce(10..11).unwrap();
    worker.until_committed(&topic, &[11]).await.unwrap();

    proxy.delay(&[Api::Fetch, Api::Metadata]);
    topic.partitions = partitions;
    topic.recreate().await.unwrap();
    topic.produce(1_000..1_000 + count).unwrap();
    proxy.resume();

    worker.until_committed(&topic, &vec![count / partitions; partitions]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of((10..11).chain(1_000..1_000 + count)));
    worker.until_healthy().await.unwrap();
    worker.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recreated_topic_that_is_longer_than_the_old_position_is_read_from_its_start() {
    let test = "recreated_topic_that_is_longer_than_the_old_position_is_read_from_its_start";
    recreate_under_a_worker(test, &[], 1, 15).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recreated_topic_is_read_from_its_start_even_if_offsets_reset_to_latest() {
    let test = "recreated_topic_is_read_from_its_start_even_if_offsets_reset_to_latest";
    recreate_under_a_worker(test, &[("auto.offset.reset", "latest")], 1, 5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn static_member_reads_all_partitions_of_a_topic_recreated_with_more() {
    let test = "static_member_reads_all_partitions_of_a_topic_recreated_with_more";
    recreate_under_a_worker(test, &[("group.instance.id", "only")], 2, 40).await;
}

/// The consumer that commits never notices the new topic, and the next one never saw the old topic.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offset_committed_for_the_deleted_topic_is_not_applied_to_the_new_one() {
    let test = "offset_committed_for_the_deleted_topic_is_not_applied_to_the_new_one";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let proxy = KafkaProxy::start(&topic).await.unwrap();
    topic.produce(0..20).unwrap();
    let config = topic.config(proxy.member(&topic)).build().unwrap();
    let (mut source, consumer) = KafkaConsumer::start(&config, HealthCell::default()).unwrap();
    let mut unsettled = Vec::new();
    while unsettled.len() < 20 {
        unsettled.push(tokio::time::timeout(WAIT_TIMEOUT, source.next()).await.unwrap().unwrap());
    }

    proxy.delay(&[Api::Fetch, Api::Metadata]);
    topic.recreate().await.unwrap();
    topic.produce(1_000..1_050).unwrap();
    unsettled.into_iter().for_each(|incoming| incoming.ack.settle());
    until("the outdated commit", || Ok(topic.committed()? == [20])).await.unwrap();
    drop(source);
    consumer.close().await.unwrap();

    let (worker, runs) = Running::by_header(&topic).unwrap();
    worker.until_committed(&topic, &[50]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(1_000..1_050));
    worker.stop().await.unwrap();
}

/// After an unclean leader election, the group's offset is ahead of messages that it has never read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resetting_the_offsets_runs_only_the_messages_at_reused_offsets() {
    let test = "resetting_the_offsets_runs_only_the_messages_at_reused_offsets";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let (store, runs) = (MemoryStore::default(), Runs::default());
    let consume_up_to = async |end| {
        let builder = KafkaWorker::builder(topic.config(topic.member()).build().unwrap());
        let worker = Running::start(builder.dead_letters(None).build(store.clone(), runs.counter()).unwrap());
        worker.until_committed(&topic, &[end]).await.unwrap();
        worker.stop().await.unwrap();
    };
    // Like `kafka-consumer-groups.sh`, this commits without metadata, and is refused while the group has a member.
    let set_offset = async |offset| {
        let tool: BaseConsumer = topic.member().create().unwrap();
        let mut offsets = TopicPartitionList::new();
        offsets.add_partition_offset(&topic.name, 0, Offset::Offset(offset)).unwrap();
        until("the reset", || Ok(tool.commit(&offsets, CommitMode::Sync).is_ok())).await.unwrap();
    };
    topic.produce(0..10).unwrap();
    consume_up_to(10).await;
    topic.produce(10..18).unwrap();
    set_offset(15).await;
    consume_up_to(18).await;
    assert_eq!(runs.once().unwrap(), ids_of((0..10).chain(15..18)));

    set_offset(0).await;
    consume_up_to(18).await;
    assert_eq!(runs.once().unwrap(), ids_of(0..18));
}
