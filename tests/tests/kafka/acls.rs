//! Checks that a missing group or topic ACL is reported until it is granted, even while other topics are consumed.

use einmal::Identify;
use einmal_kafka::{KafkaConfig, KafkaWorker};
use einmal_services::{Service, address_or_skip, skip};
use einmal_tests::kafka::Topic;
use einmal_tests::kafka_acls::Resource;
use einmal_tests::kafka_broker::{DedicatedBroker, NO_DEDICATED_BROKER};
use einmal_tests::kafka_worker::{Running, ids_of};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_acl_is_reported_until_it_is_granted() {
    let test = "missing_acl_is_reported_until_it_is_granted";
    if address_or_skip(Service::Kafka, test).is_none() {
        return;
    }
    let Some(broker) = DedicatedBroker::start_with_acls().await.unwrap() else {
        return skip(test, Service::Kafka, NO_DEDICATED_BROKER);
    };
    let create = async |name| Topic::create(broker.proxy.address().to_string(), name, 1, &[]).await.unwrap();
    let (open, denied) = (create("open").await, create("denied").await);
    open.produce(0..10).unwrap();
    denied.produce(10..20).unwrap();
    let (address, group, topic) =
        (broker.proxy.address(), Resource::Group(&open.name), Resource::Topic(&denied.name));
    group.allow_only_describe(address).unwrap();
    topic.allow_only_describe(address).unwrap();

    let mut client = open.member();
    client.set("statistics.interval.ms", "500");
    let topics = [&open.name, &denied.name];
    let config = KafkaConfig::builder(client).topics(topics).build().unwrap();
    let identify = Identify::default().shared_across_origins();
    let (worker, runs) = Running::counting(KafkaWorker::builder(config).identify(identify)).unwrap();
    println!("{}", worker.until_not_ready("READ ACL on the group").await.unwrap());
    assert_eq!(runs.ids(), 0);
    group.remove_restriction(address).unwrap();

    println!("{}", worker.until_degraded("READ ACL on the topic").await.unwrap());
    worker.until_committed(&open, &[10]).await.unwrap();
    open.produce(20..30).unwrap();
    worker.until_committed(&open, &[20]).await.unwrap();
    // By now the issue also names the partition.
    let message =
        worker.until_degraded(&format!("no messages are read from {} [0]", denied.name)).await.unwrap();
    assert!(message.contains("READ ACL on the topic"), "{message}");
    topic.remove_restriction(address).unwrap();
    worker.until_healthy().await.unwrap();
    worker.until("the remaining messages", || Ok(runs.once()? == ids_of(0..30))).await.unwrap();
    worker.stop().await.unwrap();
}
