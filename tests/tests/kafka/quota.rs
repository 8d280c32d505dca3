//! Tests a consumer that the broker throttles with a `consumer_byte_rate` quota.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::ensure;
use bytes::BufMut;
use einmal_kafka::KafkaWorker;
use einmal_services::{Service, address_or_skip};
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT};
use einmal_tests::kafka_worker::{Running, ids_of};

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
