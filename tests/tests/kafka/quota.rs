//! Tests a consumer that the broker throttles with a `consumer_byte_rate` quota.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::ensure;
use bytes::BufMut;
use einmal::Identify;
use einmal_kafka::{KafkaConfig, KafkaWorker};
use einmal_services::{Service, address_or_skip, skip};
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT};
use einmal_tests::kafka_acls::Resource;
use einmal_tests::kafka_broker::{DedicatedBroker, NO_DEDICATED_BROKER};
use einmal_tests::kafka_worker::{Running, ids_of};
use rustix::process::Signal;

const ALTER_CLIENT_QUOTAS: i16 = 49;

/// The broker averages a client's rate over ten seconds. So it never serves this batch, and responds to each fetch with
/// a throttle time of 22 seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_above_the_quota_degrades_the_health_and_keeps_the_client() {
    const BYTES_PER_SECOND: f64 = 1_000.0;
    const BATCH_BYTES: usize = 32_000;
    let test = "batch_above_the_quota_degrades_the_health_and_keeps_the_client";
    let Some(brokers) = address_or_skip(Service::Kafka, test) else { return };
    let client_id = format!("throttled-{:016x}", rand::random::<u64>());
    // The broker applies metadata in order, so it knows the quota once it knows the topic.
    set_quota(&brokers, &client_id, Some(BYTES_PER_SECOND));
    let topic = Topic::create(brokers, test, 1, &[]).await.unwrap();
    topic.produce_with(&topic.client(), 0..1, &"x".repeat(BATCH_BYTES)).unwrap();
    let mut client = topic.member();
    client.set("client.id", &client_id).set("statistics.interval.ms", "1000");
    let (worker, runs) =
        Running::counting(KafkaWorker::builder(topic.config(client).build().unwrap())).unwrap();
    let health = || worker.worker().health().read();
    let has_joined = || Ok(health().ready && topic.describe_group().contains("Stable"));
    worker.until("the member to join", has_joined).await.unwrap();
    let group = topic.describe_group();

    let reported = worker.until("an issue that names the quota", || {
        let health = health();
        ensure!(health.ready, "the throttle failed readiness");
        Ok(health.reasons.iter().any(|reason| reason.contains("consumer_byte_rate")))
    });
    reported.await.unwrap();
    assert_eq!(topic.describe_group(), group, "a new client has joined the group");

    set_quota(&topic.brokers, &client_id, None);
    worker.until_committed(&topic, &[1]).await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(0..1));
    worker.until_healthy().await.unwrap();
    worker.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn withdrawn_acl_is_named_instead_of_the_quota_until_it_is_granted() {
    const MESSAGES: usize = 300;
    let test = "withdrawn_acl_is_named_instead_of_the_quota_until_it_is_granted";
    if address_or_skip(Service::Kafka, test).is_none() {
        return;
    }
    let Some(broker) = DedicatedBroker::start_with_acls().await.unwrap() else {
        return skip(test, Service::Kafka, NO_DEDICATED_BROKER);
    };
    let address = broker.proxy.address();
    set_quota(&address.to_string(), "throttled", Some(2_000.0));
    let create = async |name| Topic::create(address.to_string(), name, 1, &[]).await.unwrap();
    let (open, denied) = (create("open").await, create("denied").await);
    // Both backlogs outlast the test, and the broker serves them in small batches.
    for (topic, numbers) in [(&open, 0..MESSAGES), (&denied, MESSAGES..2 * MESSAGES)] {
        let mut producer = topic.client();
        topic.produce_with(producer.set("batch.num.messages", "1"), numbers, &"x".repeat(2_000)).unwrap();
    }
    let mut client = open.member();
    client.set("client.id", "throttled").set("statistics.interval.ms", "500");
    client.set("max.partition.fetch.bytes", "5000");
    let config = KafkaConfig::builder(client).topics([&open.name, &denied.name]).build().unwrap();
    let identify = Identify::default().shared_across_origins();
    let (worker, runs) = Running::counting(KafkaWorker::builder(config).identify(identify)).unwrap();
    worker.until("the first messages", || Ok(runs.ids() > 0)).await.unwrap();

    let (open, denied) = (Resource::Topic(&open.name), Resource::Topic(&denied.name));
    denied.allow_only_describe(address).unwrap();
    worker.until_degraded("READ ACL on the topic").await.unwrap();
    let enough = runs.ids() + 12;
    let progress = worker.until("progress on the other topic", || {
        let health = worker.worker().health().read();
        let reasons = health.reasons.join("; ");
        ensure!(health.ready && reasons.contains("READ ACL") && !reasons.contains("quota"), "{health:?}");
        Ok(runs.ids() >= enough)
    });
    progress.await.unwrap();

    open.allow_only_describe(address).unwrap();
    worker.until_not_ready("READ ACL on the topic").await.unwrap();
    open.remove_restriction(address).unwrap();
    denied.remove_restriction(address).unwrap();
    worker.until_healthy().await.unwrap();
    assert!(runs.ids() < MESSAGES, "the quota no longer applied");
    worker.stop().await.unwrap();
}

/// The client fetches the batch again and again, which alone exceeds the quota.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undecompressable_batch_under_a_quota_fails_readiness() {
    let test = "undecompressable_batch_under_a_quota_fails_readiness";
    if address_or_skip(Service::Kafka, test).is_none() {
        return;
    }
    let Some(mut broker) = DedicatedBroker::start().await.unwrap() else {
        return skip(test, Service::Kafka, NO_DEDICATED_BROKER);
    };
    let address = broker.proxy.address().to_string();
    set_quota(&address, "throttled", Some(1_000.0));
    let topic = Topic::create(address, test, 1, &[]).await.unwrap();
    let digits: String = (0..6_000).map(|_| rand::random_range('0'..='9')).collect();
    topic.produce_with(topic.client().set("compression.type", "gzip"), 0..1, &digits).unwrap();
    broker.signal(Signal::TERM).unwrap();
    broker.wait().unwrap();
    broker.damage(&topic.name, 0).unwrap();
    broker.run().await.unwrap();

    let mut client = topic.member();
    client.set("client.id", "throttled").set("statistics.interval.ms", "1000").set("check.crcs", "false");
    let (worker, _) = Running::counting(KafkaWorker::builder(topic.config(client).build().unwrap())).unwrap();
    worker.until_degraded("can't be decompressed").await.unwrap();
    let unready = worker.until("readiness to fail", || {
        let health = worker.worker().health().read();
        let reasons = health.reasons.join("; ");
        ensure!(
            reasons.contains("can't be decompressed") && !reasons.contains("raise the client"),
            "{health:?}"
        );
        Ok(!health.ready)
    });
    unready.await.unwrap();
    worker.stop().await.unwrap();
}

/// Sets or removes the quota of one client ID, with version 0 of `AlterClientQuotas`, for which rdkafka has no API.
fn set_quota(broker: &str, client_id: &str, bytes_per_second: Option<f64>) {
    let mut request = Vec::new();
    request.put_i16(ALTER_CLIENT_QUOTAS);
    // These are the version, the correlation ID, a null client ID, one entry, and one part of its entity.
    request.extend([0, 0, 0, 0, 0, 7, 0xff, 0xff, 0, 0, 0, 1, 0, 0, 0, 1]);
    put_string(&mut request, "client-id");
    put_string(&mut request, client_id);
    // The entry has one operation.
    request.put_i32(1);
    put_string(&mut request, "consumer_byte_rate");
    request.put_f64(bytes_per_second.unwrap_or_default());
    // These are the flags `remove` and `validate_only`.
    request.extend([u8::from(bytes_per_second.is_none()), 0]);
    let mut stream = TcpStream::connect(broker).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(&u32::try_from(request.len()).unwrap().to_be_bytes()).unwrap();
    stream.write_all(&request).unwrap();
    // The error code follows the length, the correlation ID, the throttle time and the number of entries.
    let mut response = [0; 18];
    stream.read_exact(&mut response).unwrap();
    assert_eq!(response[16..], [0, 0], "the broker refused to change the quota");
}

fn put_string(request: &mut Vec<u8>, text: &str) {
    request.put_u16(u16::try_from(text.len()).unwrap());
    request.extend(text.as_bytes());
}
