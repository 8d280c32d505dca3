//! Checks that similar messages from two topics, or from a recreated topic, are not mistaken for duplicates.

use einmal::{IdSource, Identify, MemoryStore};
use einmal_kafka::KafkaWorker;
use einmal_tests::kafka::{Topic, options};
use einmal_tests::kafka_worker::{Running, ids_of};
use einmal_tests::running::Runs;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn equal_positions_in_a_recreated_topic_are_conflicts_and_not_duplicates() {
    let test = "equal_positions_in_a_recreated_topic_are_conflicts_and_not_duplicates";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let (store, dead_letters) = (MemoryStore::default(), topic.dead_letters().await.unwrap());
    // Returns the numbers of messages that ran, were duplicates, and were conflicts.
    let produce_and_consume_ten = async || {
        topic.produce(0..10).unwrap();
        let worker = KafkaWorker::builder(topic.config(topic.member()).build().unwrap())
            .identify(Identify::new([IdSource::Position]));
        let running = Running::start(worker.build(store.clone(), Runs::default().counter()).unwrap());
        running.until("ten messages", || Ok(running.worker().summary().received == 10)).await.unwrap();
        running.until_committed(&topic, &[10]).await.unwrap();
        let summary = running.stop().await.unwrap();
        (summary.ran_ok, summary.duplicate, summary.conflict)
    };
    assert_eq!(produce_and_consume_ten().await, (10, 0, 0));
    topic.admin().unwrap().delete_topics(&[&topic.name], &options()).await.unwrap();
    topic.make(&[]).await.unwrap();
    assert_eq!(produce_and_consume_ten().await, (0, 0, 10));
    assert_eq!(topic.read(&dead_letters).unwrap().len(), 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn per_topic_ids_run_once_in_each_topic() {
    let test = "per_topic_ids_run_once_in_each_topic";
    let Some(orders) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let Some(customers) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    for topic in [&orders, &customers, &orders] {
        topic.produce(0..10).unwrap();
    }
    // This names the first topic twice, which must be harmless.
    let config = orders.config(orders.member()).topics([&orders.name, &customers.name]).build().unwrap();
    let worker = KafkaWorker::builder(config).identify(Identify::default().per_topic());
    let running = Running::start(worker.build(MemoryStore::default(), Runs::default().counter()).unwrap());
    let summary = || running.worker().summary();
    running.until("all messages", || Ok(summary().ran_ok + summary().duplicate == 30)).await.unwrap();
    assert_eq!(running.stop().await.unwrap().ran_ok, 2 * ids_of(0..10).len() as u64);
}
