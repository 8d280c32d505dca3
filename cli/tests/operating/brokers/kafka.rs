//! Tests `einmal collect kafka` and the redrive of the collected dead letters against a real Kafka broker.

use std::sync::Arc;
use std::time::{Duration, Instant};

use einmal_kafka::rdkafka::ClientConfig;
use einmal_kafka::rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use einmal_kafka::rdkafka::client::DefaultClientContext;
use einmal_kafka::rdkafka::message::{Header, OwnedHeaders};
use einmal_kafka::rdkafka::producer::{FutureProducer, FutureRecord, Producer};
use einmal_kafka::{KafkaConfig, KafkaWorker, KafkaWorkerBuilder};
use einmal_services::{Service, address_or_skip};
use futures_util::future::join_all;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::fixture::{BuggyHandler, Fixture, assert_fails, original_headers};
use crate::harness::dead_letter_count;
use crate::harness::{id, until};

const TIMEOUT: Duration = Duration::from_secs(60);

struct Kafka {
    hosts: String,
    fixture: Fixture,
    producer: FutureProducer,
}

fn client(hosts: &str) -> ClientConfig {
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", hosts);
    client
}

fn headers(all: &[(&str, String)]) -> OwnedHeaders {
    all.iter().fold(OwnedHeaders::new(), |all, (key, value)| all.insert(Header { key, value: Some(value) }))
}

impl Kafka {
    async fn new() -> Option<Self> {
        let hosts = address_or_skip(Service::Kafka, "operating::brokers::kafka")?;
        let producer = client(&hosts).set("enable.idempotence", "true").create().unwrap();
        let kafka = Self { hosts, fixture: Fixture::new().await, producer };
        kafka.create_topic(&kafka.fixture.name).await;
        Some(kafka)
    }

    async fn create_topic(&self, topic: &str) {
        let admin: AdminClient<DefaultClientContext> = client(&self.hosts).create().unwrap();
        let new = NewTopic::new(topic, 4, TopicReplication::Fixed(1));
        admin.create_topics([&new], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
        // Use a new client for each check, because a client caches the absence of a topic for some time.
        until("the topic to exist", || {
            let probe: FutureProducer = client(&self.hosts).create().unwrap();
            (0..4).all(|partition| probe.client().fetch_watermarks(topic, partition, TIMEOUT / 60).is_ok())
        });
    }

    async fn send(&self, numbers: impl Iterator<Item = usize>) {
        let send = async |number| {
            let id = id(number);
            let record = FutureRecord::to(&self.fixture.name).key(&id).payload(&id);
            self.producer
                .send(record.headers(headers(&[("message-id", id.clone())])), TIMEOUT)
                .await
                .unwrap();
        };
        join_all(numbers.map(send)).await;
    }

    fn worker(&self, group: &str) -> KafkaWorkerBuilder {
        let mut client = client(&self.hosts);
        client.set("group.id", group);
        KafkaWorker::builder(KafkaConfig::builder(client).topics([&self.fixture.name]).build().unwrap())
    }

    fn start(&self, worker: KafkaWorkerBuilder, handler: &BuggyHandler) -> Arc<KafkaWorker> {
        let worker = Arc::new(worker.build(self.fixture.store.clone(), handler.as_handler()).unwrap());
        let running = Arc::clone(&worker);
        self.fixture
            .workers
            .lock()
            .unwrap()
            .spawn(async move { running.run(CancellationToken::new()).await.unwrap() });
        worker
    }

    /// Runs `einmal collect kafka` with `extra_args`, and returns its counts `[stored, known, without_scope]`.
    fn collect(&self, extra_args: &[&str], code: i32) -> [u64; 3] {
        let topic = self.fixture.dead_letter_queue();
        let output =
            self.fixture.run_json(&[&["collect", "kafka", &self.hosts, &topic], extra_args].concat(), code);
        ["stored", "known", "without_scope"].map(|name| output[name].as_u64().unwrap())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_collect_from_topic_and_redrive_apply_each_effect_once() {
    let Some(kafka) = Kafka::new().await else { return };
    let (fixture, count, started_at) = (&kafka.fixture, dead_letter_count(), Instant::now());
    kafka.create_topic(&fixture.dead_letter_queue()).await;
    kafka.send(0..count).await;
    let worker = kafka.start(kafka.worker(&fixture.name), &fixture.handler);
    until("all messages to fail", || worker.summary().ran_failed == count as u64);
    assert!(fixture.stored_dead_letters().await.is_empty(), "the dead letters must be only in the broker");
    fixture.handler.fix();
    fixture.force_half(count).await;
    kafka.send((0..count).step_by(2)).await;
    until("half of the messages to complete", || fixture.handler.effects() == count / 2);

    fixture.kill_collect_midway(&["collect", "kafka", &kafka.hosts, &fixture.dead_letter_queue()], count);
    let [stored, known, _] = kafka.collect(&[], 0);
    assert_eq!(stored + known, count as u64);
    eprintln!("dead letters that the killed command had not collected: {stored}");
    fixture.redrive_and_assert_each_once(count, started_at).await;
    assert_eq!(
        kafka.collect(&[], 0),
        [0, count as u64, 0],
        "a second collect must recognize every dead letter"
    );
    assert!(fixture.stored_dead_letters().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redrive_reaches_only_the_failed_group_and_second_failure_stays_in_store() {
    let Some(kafka) = Kafka::new().await else { return };
    let (fixture, other) = (&kafka.fixture, BuggyHandler::default());
    other.fix();
    kafka.create_topic(&fixture.dead_letter_queue()).await;
    kafka.send(0..1).await;
    let failing = kafka.start(kafka.worker(&fixture.name), &fixture.handler);
    let bystander = kafka.start(kafka.worker(&format!("{}-other", fixture.name)), &other);
    until("both groups to process the message", || failing.summary().ran_failed == 1 && other.effects() == 1);
    assert_eq!(kafka.collect(&[], 0), [1, 0, 0]);

    fixture.redrive().await;
    assert_eq!(
        fixture
            .stored_dead_letters()
            .await
            .iter()
            .map(|dead_letter| dead_letter.redrives)
            .collect::<Vec<_>>(),
        [1]
    );
    assert_eq!(kafka.collect(&[], 0), [0, 1, 0], "the second failure must not be published to the topic");
    fixture.handler.fix();
    fixture.redrive().await;
    let (redriven, first) = (fixture.handler.only_delivery(0), other.only_delivery(0));
    assert_eq!(
        (redriven.payload(), redriven.key(), redriven.position()),
        (first.payload(), first.key(), first.position())
    );
    assert_eq!((&*original_headers(&redriven), redriven.sent_at()), (first.headers(), first.sent_at()));
    assert_eq!(bystander.summary().received, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_stores_dead_letters_with_or_without_a_topic() {
    let check = async |has_topic: bool| {
        let Some(kafka) = Kafka::new().await else { return };
        let fixture = &kafka.fixture;
        if has_topic {
            kafka.create_topic(&fixture.dead_letter_queue()).await;
        }
        kafka.send(0..1).await;
        let worker =
            kafka.worker(&fixture.name).store_dead_letters().dead_letters(has_topic.then(Default::default));
        let worker = kafka.start(worker, &fixture.handler);
        until("the message to fail", || worker.summary().ran_failed == 1);
        assert_eq!(fixture.stored_dead_letters().await.len(), 1);
        if has_topic {
            assert_eq!(kafka.collect(&[], 0), [0, 1, 0]);
        }
        fixture.handler.fix();
        fixture.redrive().await;
        fixture.handler.only_delivery(0);
        assert!(fixture.stored_dead_letters().await.is_empty() && worker.health().read().ready);
        fixture.assert_no_false_warning();
    };
    check(true).await;
    check(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collect_finds_version_0_1_0_dead_letter_among_transaction_markers() {
    let Some(kafka) = Kafka::new().await else { return };
    let (fixture, topic) = (&kafka.fixture, kafka.fixture.dead_letter_queue());
    let fails = |arguments: &[&str], message| {
        let mut command = fixture.einmal(&[&["collect", "kafka"], arguments].concat());
        assert_fails(&command.env("EINMAL_KAFKA_BROKERS", &kafka.hosts).output().unwrap(), 2, message);
    };
    fails(&[&topic, "-X", "allow.auto.create.topics=true"], "there is no topic");
    fails(&[&topic, "-X", "hunter2"], "key=value");
    fails(&[&topic, "-X", "sasl.passwort=hunter2"], "sasl.passwort");
    // Creating the topic fails if one of the commands above has created it automatically.
    kafka.create_topic(&topic).await;
    assert_eq!(kafka.collect(&[], 0), [0, 0, 0]);

    let mut all = vec![("message-id", id(0)), ("einmal-topic", fixture.name.clone())];
    all.extend([("einmal-partition", "2".to_owned()), ("einmal-offset", "7".to_owned())]);
    all.extend(fixture.version_0_1_0_headers());
    let producer: FutureProducer =
        client(&kafka.hosts).set("transactional.id", &fixture.name).create().unwrap();
    producer.init_transactions(TIMEOUT).unwrap();
    for (partition, all, commits) in [(0, &all[..], true), (0, &[], false), (1, &[], false), (2, &[], true)] {
        producer.begin_transaction().unwrap();
        let record =
            FutureRecord::to(&topic).partition(partition).key("k").payload("hi").headers(headers(all));
        producer.send(record, TIMEOUT).await.unwrap();
        if commits { producer.commit_transaction(TIMEOUT) } else { producer.abort_transaction(TIMEOUT) }
            .unwrap();
    }
    let end = |partition| kafka.producer.client().fetch_watermarks(&topic, partition, TIMEOUT).unwrap().1;
    // Each transaction takes two offsets: one for its record, and one for its commit or abort marker.
    until("the transaction markers to be written", || [0, 1, 2].map(end) == [4, 2, 2]);
    assert_eq!(kafka.collect(&[], 3), [1, 0, 1]);

    kafka.start(kafka.worker(&fixture.name), &fixture.handler);
    let delivery = fixture.redrive_version_0_1_0_dead_letter().await;
    assert_eq!((delivery.position().partition(), delivery.position().offset()), (Some(2), Some(7)));
    assert_eq!(kafka.collect(&["--scope", "billing"], 0), [1, 1, 0]);
    let dead_letter = &fixture.stored_dead_letters().await[0];
    assert_eq!(json!([dead_letter.scope, dead_letter.reason]), json!(["billing", "foreign"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collect_takes_connection_settings_and_asks_first() {
    let Some(kafka) = Kafka::new().await else { return };
    let (fixture, topic) = (&kafka.fixture, &kafka.fixture.name);
    kafka.send(0..1).await;
    for (variable, value, message) in [
        ("EINMAL_KAFKA_PASSWORD", "hunter2", "-X or --config-file): password has no effect"),
        ("EINMAL_KAFKA_CONFIG", "# secrets\nsasl.passwort=hunter2", "sasl.passwort"),
        ("EINMAL_KAFKA_TLS_KEY", "hunter2", "--cert-file"),
    ] {
        let mut command = fixture.einmal(&["collect", "kafka", &kafka.hosts, topic]);
        assert_fails(&command.env(variable, value).output().unwrap(), 2, message);
    }
    fixture.assert_collect_asks_first(&format!("kafka {} {topic} --scope orders", kafka.hosts)).await;
}
