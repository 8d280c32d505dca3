//! Tests records that have the same ID and payload, and differ in their key or type header.

use einmal::{IdSource, Identify, MemoryStore};
use einmal_kafka::KafkaWorker;
use einmal_tests::kafka::{CustomRecord, Topic};
use einmal_tests::kafka_worker::Running;
use einmal_tests::running::Runs;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_record_key_or_type_is_a_conflict() {
    let Some(topic) = Topic::for_test("another_record_key_or_type", 1, &[]).await.unwrap() else { return };
    let record = |key: &'static str, name: &'static str| CustomRecord {
        partition: 0,
        id: None,
        key: Some(key.as_bytes()),
        payload: Some(br#"{"id":"7"}"#),
        headers: vec![("event_type", Some(name.as_bytes()))],
    };
    let records = [("a", "placed"), ("a", "placed"), ("b", "placed"), ("a", "cancelled")];
    topic.send(&records.map(|(key, name)| record(key, name))).unwrap();
    let builder = KafkaWorker::builder(topic.config(topic.member()).build().unwrap())
        .identify(Identify::new([IdSource::json_pointer("/id")]))
        .strict_partition_order()
        .dead_letters(None)
        .store_dead_letters();
    let running = Running::start(builder.build(MemoryStore::default(), Runs::default().counter()).unwrap());
    running.until_committed(&topic, &[records.len()]).await.unwrap();
    let summary = running.stop().await.unwrap();
    assert_eq!((summary.ran_ok, summary.duplicate, summary.conflict), (1, 1, 2), "{summary:?}");
}
