//! Consumes zstd batches from a real broker. `kafka/tests/features` tests a build without the `zstd` feature.

use einmal_tests::kafka::Topic;
use einmal_tests::kafka_worker::{Running, ids_of};

/// Makes the broker compress new records of `topic` with `codec`.
async fn compress(topic: &Topic, codec: &str) {
    use einmal_tests::kafka::options;
    use rdkafka::admin::{AlterConfig, ResourceSpecifier};
    let change = AlterConfig::new(ResourceSpecifier::Topic(&topic.name)).set("compression.type", codec);
    let results = topic.admin().unwrap().alter_configs([&change], &options()).await.unwrap();
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}

#[tokio::test]
async fn zstd_messages_are_consumed_with_the_feature() {
    let test = "zstd_messages_are_consumed_with_the_feature";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let mut client = topic.client();
    client.set("compression.type", "zstd").set("linger.ms", "20");
    let padding = " as before".repeat(20);
    topic.produce_with(&client, 0..500, &padding).unwrap();
    compress(&topic, "zstd").await;
    topic.produce_with(&topic.client(), 1_000..1_100, &padding).unwrap();
    let (worker, runs) = Running::by_header(&topic).unwrap();
    worker.until_committed(&topic, &[600]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of((0..500).chain(1_000..1_100)));
    worker.stop().await.unwrap();
}
