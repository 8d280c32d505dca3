//! Tests `KafkaDestination` with a relay that publishes to a topic.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::relay::DeliveryPolicy;
use einmal::store::queue::ListKind;
use einmal::{Context, Failure, MemoryStore};
use einmal_kafka::{KafkaDestination, KafkaWorker};
use einmal_services::{Service, address_or_skip, skip};
use einmal_tests::kafka::{Topic, options};
use einmal_tests::kafka_acls::Resource;
use einmal_tests::kafka_broker::{DedicatedBroker, NO_DEDICATED_BROKER};
use einmal_tests::running::{Running, until};
use rdkafka::admin::{AlterConfig, ResourceSpecifier};
use rdkafka::message::{Headers, OwnedMessage};
use rdkafka::mocking::MockCluster;
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use rdkafka::{ClientConfig, Message};

use crate::support::relay::{
    TRACEPARENT, TestRelay, assert_in_order, message, numbered, single_attempt, unlimited_attempts,
};

fn relay(client: ClientConfig, topic: &str, policy: DeliveryPolicy) -> TestRelay {
    TestRelay::start(KafkaDestination::builder(client, topic).policy(policy).build().unwrap())
}

fn headers(record: &OwnedMessage) -> Vec<(&str, &str)> {
    let all = record.headers().unwrap().iter();
    all.map(|header| (header.key, std::str::from_utf8(header.value.unwrap()).unwrap())).collect()
}

/// Returns the ID and payload of each record in the topic.
fn read(topic: &Topic) -> Vec<(String, Vec<u8>)> {
    let records = topic.read(&topic.name).unwrap();
    records
        .iter()
        .map(|record| (headers(record)[0].1.to_owned(), record.payload().unwrap().to_vec()))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relayed_record_carries_its_id_and_headers_to_a_worker() {
    let test = "relayed_record_carries_its_id_and_headers_to_a_worker";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let test_relay = TestRelay::start(KafkaDestination::new(topic.member(), &topic.name).unwrap());
    let traced = || message().in_order_of("ann").header("traceparent", TRACEPARENT);
    let event = traced().cloud_event("/shop", "paid").header("ce_id", "another").key("bob").json(&2).unwrap();
    let ids = test_relay.send([traced().header("tenant", "a"), event, traced().tombstone()]).await;
    test_relay.until_sent(3, 0).await;

    let records = topic.read(&topic.name).unwrap();
    assert_eq!(
        headers(&records[0]),
        [("message-id", &*ids[0]), ("traceparent", TRACEPARENT), ("tenant", "a")]
    );
    let event_headers = [
        ("message-id", &*ids[1]),
        ("content-type", "application/json"),
        ("ce_specversion", "1.0"),
        ("ce_id", &*ids[1]),
        ("ce_source", "/shop"),
        ("ce_type", "paid"),
        ("traceparent", TRACEPARENT),
    ];
    assert_eq!(headers(&records[1]), event_headers);
    let contents: Vec<_> = records.iter().map(|record| (record.key().unwrap(), record.payload())).collect();
    assert_eq!(contents, [(&b"ann"[..], Some(&b""[..])), (b"bob", Some(b"2")), (b"ann", None)]);

    let seen = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&seen);
    let handler = move |context: Context| {
        let trace = context.delivery().traceparent().map(str::to_owned);
        recorded.lock().unwrap().push((context.key().id().as_str().to_owned(), trace));
        async { Ok::<(), Failure>(()) }
    };
    let worker = KafkaWorker::builder(topic.config(topic.member()).build().unwrap());
    let running = Running::start(worker.build(MemoryStore::default(), handler).unwrap());
    running.until("three runs", || Ok(seen.lock().unwrap().len() == 3)).await.unwrap();
    running.stop().await.unwrap();
    let found = [ids[0].clone(), format!("ce:5:/shop:{}", ids[1]), ids[2].clone()];
    assert_eq!(*seen.lock().unwrap(), found.map(|id| (id, Some(TRACEPARENT.to_owned()))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_partitioned_as_in_the_java_client_unless_a_partition_is_named() {
    let test = "keys_are_partitioned_as_in_the_java_client_unless_a_partition_is_named";
    let Some(topic) = Topic::for_test(test, 7, &[]).await.unwrap() else { return };
    let test_relay = relay(topic.client(), &topic.name, single_attempt());
    // These hashes come from Kafka's own test of murmur2.
    let hashes = [("21", -973_932_308), ("foobar", -790_332_482), ("abc", 479_470_107_i32)];
    let mut expected = [0; 7];
    // The keys get 1, 2 and 4 messages, so that each partition's total shows which keys it received.
    for (nth, (key, hash)) in hashes.into_iter().enumerate() {
        test_relay.send((0..1 << nth).map(|_| message().key(key))).await;
        expected[usize::try_from(hash & i32::MAX).unwrap() % 7] += 1 << nth;
    }
    test_relay.send((0..8).map(|_| message().key("21").partition(6))).await;
    expected[6] += 8;
    let misrouted = test_relay.send([message().partition(7)]).await;
    test_relay.until_sent(15, 1).await;
    test_relay.until_error(ListKind::Dead, &misrouted[0], "has no partition 7").await;
    assert_eq!([0, 1, 2, 3, 4, 5, 6].map(|partition| topic.bounds(partition).unwrap().1), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_record_blocks_only_its_own_ordering_key() {
    let test = "oversized_record_blocks_only_its_own_ordering_key";
    let Some(topic) = Topic::for_test(test, 1, &[("max.message.bytes", "20000")]).await.unwrap() else {
        return;
    };
    let test_relay = relay(topic.client(), &topic.name, unlimited_attempts());
    let payloads = [vec![b'1'; 30_000], b"2".to_vec(), b"3".to_vec()];
    let held = payloads.clone().map(|payload| message().in_order_of("held").payload(payload));
    let ids = test_relay.send(held.into_iter().chain(numbered(0..100, 20))).await;
    test_relay.until_sent(100, 0).await;
    let large = test_relay.until_error(ListKind::Waiting, &ids[0], "max.message.bytes").await;
    assert!(large.history.failures > 0);
    assert_in_order(read(&topic), 100, 20);

    let raised_limit =
        AlterConfig::new(ResourceSpecifier::Topic(&topic.name)).set("max.message.bytes", "100000");
    topic.admin().unwrap().alter_configs([&raised_limit], &options()).await.unwrap().remove(0).unwrap();
    test_relay.until_sent(103, 0).await;
    let mut rest: Vec<_> = read(&topic).into_iter().filter(|(id, _)| ids[..3].contains(id)).collect();
    rest.dedup();
    assert!(rest.into_iter().map(|(_, payload)| payload).eq(payloads));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_batch_counts_an_attempt_only_for_the_invalid_record() {
    let test = "rejected_batch_counts_an_attempt_only_for_the_invalid_record";
    let settings = [("max.message.bytes", "20000"), ("cleanup.policy", "compact")];
    let Some(topic) = Topic::for_test(test, 1, &settings).await.unwrap() else { return };
    let test_relay = relay(topic.client(), &topic.name, single_attempt());
    let large = message().key("large").payload(vec![0; 30_000]);
    let large = test_relay.send(numbered(0..50, 50).chain([large])).await.remove(50);
    test_relay.until_sent(50, 1).await;
    let keyless = test_relay.send(numbered(50..100, 50).chain([message()])).await.remove(50);
    test_relay.until_sent(100, 2).await;
    test_relay.until_error(ListKind::Dead, &large, "30000 bytes is too large").await;
    test_relay.until_error(ListKind::Dead, &keyless, "without a key").await;
    test_relay.until_error(ListKind::Dead, &keyless, "cleanup.policy").await;
    assert_in_order(read(&topic), 100, 50);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_topic_is_reported_and_counts_no_attempt() {
    let test = "missing_topic_is_reported_and_counts_no_attempt";
    let Some(mut topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    topic.name.push_str("-later");
    let test_relay = relay(topic.client(), &topic.name, single_attempt());
    test_relay.send(numbered(0..2000, 100)).await;
    test_relay.until_health_issue(&format!("there is no topic {}", topic.name)).await;
    topic.make(&[]).await.unwrap();
    test_relay.until_sent(2000, 0).await;
    test_relay.until_healthy().await;
    assert_in_order(read(&topic), 2000, 100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_acl_and_unavailable_broker_are_reported_and_count_no_attempt() {
    let test = "missing_acl_and_unavailable_broker_are_reported_and_count_no_attempt";
    if address_or_skip(Service::Kafka, test).is_none() {
        return;
    }
    let Some(broker) = DedicatedBroker::start_with_acls().await.unwrap() else {
        return skip(test, Service::Kafka, NO_DEDICATED_BROKER);
    };
    let address = broker.proxy.address();
    let topic = Topic::create(address.to_string(), "outage", 1, &[]).await.unwrap();
    Resource::Topic(&topic.name).allow_only_describe(address).unwrap();
    let test_relay = relay(topic.client(), &topic.name, single_attempt());
    test_relay.send(numbered(0..3000, 30)).await;
    test_relay.until_health_issue("may not write").await;
    Resource::Topic(&topic.name).remove_restriction(address).unwrap();
    test_relay.until_sent(100, 0).await;

    broker.proxy.down();
    test_relay.send(numbered(3000..3030, 30)).await;
    test_relay.until_health_issue(&address.to_string()).await;
    broker.proxy.resume();
    test_relay.until_sent(3030, 0).await;
    test_relay.until_healthy().await;
    assert_in_order(read(&topic), 3030, 30);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_login_is_reported_and_the_password_is_fetched_again() {
    let test = "refused_login_is_reported_and_the_password_is_fetched_again";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let fetches = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&fetches);
    let password = einmal::Password::from_fn(move || {
        count.fetch_add(1, Ordering::SeqCst);
        async { Ok::<_, std::io::Error>("hush".to_owned()) }
    });
    // This listener does not support SASL, so every login fails.
    let mut client = topic.client();
    client.set("security.protocol", "SASL_PLAINTEXT").set("sasl.mechanism", "PLAIN");
    let builder = KafkaDestination::builder(client, &topic.name).user("app").password(password);
    let test_relay = TestRelay::start(builder.policy(single_attempt()).build().unwrap());
    test_relay.send(numbered(0..100, 100)).await;
    assert!(!test_relay.until_health_issue("handshake with the broker failed").await.contains("hush"));
    until("a second password fetch", || Ok(fetches.load(Ordering::SeqCst) > 1)).await.unwrap();
    assert!(fetches.load(Ordering::SeqCst) < 100, "the password was fetched for each message");
    assert_eq!(test_relay.sent(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn producer_with_a_fatal_error_is_replaced() {
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("t", 1, 1).unwrap();
    let fatal = RDKafkaRespErr::RD_KAFKA_RESP_ERR_CLUSTER_AUTHORIZATION_FAILED;
    cluster.request_errors(RDKafkaApiKey::InitProducerId, &[fatal; 1000]);
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", cluster.bootstrap_servers());
    let test_relay = relay(client, "t", single_attempt());
    test_relay.send(numbered(0..10, 5)).await;
    assert!(
        test_relay.until_health_issue("a new one is created").await.contains("Cluster authorization failed")
    );
    assert!(!test_relay.is_delivering());
    cluster.clear_request_errors(RDKafkaApiKey::InitProducerId);
    test_relay.until_sent(10, 0).await;
}

#[test]
fn invalid_destination_setting_is_named_in_the_error() {
    let builder_with = |field: &str, value: &str, topic: &str| {
        let mut client = ClientConfig::new();
        client.set("test.mock.num.brokers", "1").set(field, value);
        KafkaDestination::builder(client, topic)
    };
    for (field, value) in [
        ("acks", "1"),
        ("enable.idempotence", "false"),
        ("transactional.id", "hush"),
        ("delivery.report.only.error", "true"),
        ("delivery.timeout.ms", "5"),
        ("max.in.flight", "6"),
        ("sasl.passwort", "hush"),
    ] {
        let message = builder_with(field, value, "t").build().unwrap_err().to_string();
        assert!(message.contains(field) && !message.contains("hush"), "{message}");
    }
    // Only a time limit that the user has set conflicts with the linger time.
    let lingering = builder_with("linger.ms", "60000", "t");
    let adapted = einmal::relay::Destination::policy(&lingering.clone().build().unwrap());
    assert_eq!(adapted.time_limit, Duration::from_secs(70));
    assert!(lingering.policy(single_attempt()).build().unwrap_err().to_string().starts_with("linger.ms"));
    assert!(builder_with("acks", "all", "a b").build().unwrap_err().to_string().starts_with("topic must"));
    let too_short = DeliveryPolicy { time_limit: Duration::from_secs(1), ..single_attempt() };
    assert!(
        builder_with("acks", "all", "t")
            .policy(too_short)
            .build()
            .unwrap_err()
            .to_string()
            .starts_with("time_limit")
    );
    let builder = builder_with("sasl.password", "hush", "t");
    assert!(!format!("{builder:?} {:?}", builder.clone().build().unwrap()).contains("hush"));
}
