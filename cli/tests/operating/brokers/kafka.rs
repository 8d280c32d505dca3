//! `einmal collect kafka`.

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

use super::site::{Shop, Site, assert_fails, own_headers};
use crate::harness::many;
use crate::harness::{id, until};

const PATIENCE: Duration = Duration::from_secs(60);

struct Kafka {
    hosts: String,
    site: Site,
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
        let kafka = Self { hosts, site: Site::new().await, producer };
        kafka.make(&kafka.site.name).await;
        Some(kafka)
    }

    async fn make(&self, topic: &str) {
        let admin: AdminClient<DefaultClientContext> = client(&self.hosts).create().unwrap();
        let new = NewTopic::new(topic, 4, TopicReplication::Fixed(1));
        admin.create_topics([&new], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
        // A new client each time: one that has heard of no such topic does not ask again soon.
        until("the topic is there", || {
            let asking: FutureProducer = client(&self.hosts).create().unwrap();
            (0..4).all(|partition| asking.client().fetch_watermarks(topic, partition, PATIENCE / 60).is_ok())
        });
    }

    async fn send(&self, numbers: impl Iterator<Item = usize>) {
        let send = async |number| {
            let id = id(number);
            let record = FutureRecord::to(&self.site.name).key(&id).payload(&id);
            self.producer
                .send(record.headers(headers(&[("message-id", id.clone())])), PATIENCE)
                .await
                .unwrap();
        };
        join_all(numbers.map(send)).await;
    }

    fn worker(&self, group: &str) -> KafkaWorkerBuilder {
        let mut client = client(&self.hosts);
        client.set("group.id", group);
        KafkaWorker::builder(KafkaConfig::builder(client).topics([&self.site.name]).build().unwrap())
    }

    fn start(&self, worker: KafkaWorkerBuilder, shop: &Shop) -> Arc<KafkaWorker> {
        let worker = Arc::new(worker.build(self.site.store.clone(), shop.handler()).unwrap());
        let running = Arc::clone(&worker);
        self.site
            .workers
            .lock()
            .unwrap()
            .spawn(async move { running.run(CancellationToken::new()).await.unwrap() });
        worker
    }

    fn collect(&self, more: &[&str], code: i32) -> [u64; 3] {
        let topic = self.site.dead_letters();
        let answer = self.site.answer(&[&["collect", "kafka", &self.hosts, &topic], more].concat(), code);
        ["stored", "known", "without_scope"].map(|name| answer[name].as_u64().unwrap())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_many_letters_in_a_topic_to_each_effect_once() {
    let Some(kafka) = Kafka::new().await else { return };
    let (site, count, began) = (&kafka.site, many(), Instant::now());
    kafka.make(&site.dead_letters()).await;
    kafka.send(0..count).await;
    let worker = kafka.start(kafka.worker(&site.name), &site.shop);
    until("all have failed", || worker.summary().ran_failed == count as u64);
    assert!(site.letters().await.is_empty(), "only the broker has them");
    site.shop.fix();
    site.force_half(count).await;
    kafka.send((0..count).step_by(2)).await;
    until("half are done", || site.shop.effects() == count / 2);

    site.kill_on_the_way(&["collect", "kafka", &kafka.hosts, &site.dead_letters()], count);
    let [stored, known, _] = kafka.collect(&[], 0);
    assert_eq!(stored + known, count as u64);
    eprintln!("the kill had left {stored}");
    site.redrive_from_the_terminal(count, began).await;
    assert_eq!(kafka.collect(&[], 0), [0, count as u64, 0], "the topic still has them");
    assert!(site.letters().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_group_that_failed_gets_the_letter_and_a_second_failure_stays_in_the_store() {
    let Some(kafka) = Kafka::new().await else { return };
    let (site, other) = (&kafka.site, Shop::default());
    other.fix();
    kafka.make(&site.dead_letters()).await;
    kafka.send(0..1).await;
    let failing = kafka.start(kafka.worker(&site.name), &site.shop);
    let bystander = kafka.start(kafka.worker(&format!("{}-other", site.name)), &other);
    until("both have had it", || failing.summary().ran_failed == 1 && other.effects() == 1);
    assert_eq!(kafka.collect(&[], 0), [1, 0, 0]);

    site.redrive().await;
    assert_eq!(site.letters().await.iter().map(|letter| letter.redrives).collect::<Vec<_>>(), [1]);
    assert_eq!(kafka.collect(&[], 0), [0, 1, 0], "the topic has no second letter");
    site.shop.fix();
    site.redrive().await;
    let (again, first) = (site.shop.once(0), other.once(0));
    assert_eq!(
        (again.payload(), again.key(), again.position()),
        (first.payload(), first.key(), first.position())
    );
    assert_eq!((&*own_headers(&again), again.sent_at()), (first.headers(), first.sent_at()));
    assert_eq!(bystander.summary().received, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_keeps_letters_with_a_topic_and_without() {
    let keeps = async |has_topic: bool| {
        let Some(kafka) = Kafka::new().await else { return };
        let site = &kafka.site;
        if has_topic {
            kafka.make(&site.dead_letters()).await;
        }
        kafka.send(0..1).await;
        let worker = kafka.worker(&site.name).keep_letters().dead_letters(has_topic.then(Default::default));
        let worker = kafka.start(worker, &site.shop);
        until("it has failed", || worker.summary().ran_failed == 1);
        assert_eq!(site.letters().await.len(), 1);
        if has_topic {
            assert_eq!(kafka.collect(&[], 0), [1, 0, 0]);
        }
        site.shop.fix();
        site.redrive().await;
        site.shop.once(0);
        assert!(site.letters().await.is_empty() && worker.health().read().ready);
        site.assert_no_false_warning();
    };
    keeps(true).await;
    keeps(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_letter_of_the_release_is_found_among_markers_and_empty_partitions() {
    let Some(kafka) = Kafka::new().await else { return };
    let (site, topic) = (&kafka.site, kafka.site.dead_letters());
    let fails = |arguments: &[&str], words| {
        let mut command = site.einmal(&[&["collect", "kafka"], arguments].concat());
        assert_fails(&command.env("EINMAL_KAFKA_BROKERS", &kafka.hosts).output().unwrap(), 2, words);
    };
    fails(&[&topic, "-X", "allow.auto.create.topics=true"], "there is no topic");
    fails(&[&topic, "-X", "hunter2"], "key=value");
    fails(&[&topic, "-X", "sasl.passwort=hunter2"], "sasl.passwort");
    // This fails if it was made.
    kafka.make(&topic).await;
    assert_eq!(kafka.collect(&[], 0), [0, 0, 0]);

    let mut all = vec![("message-id", id(0)), ("einmal-topic", site.name.clone())];
    all.extend([("einmal-partition", "2".to_owned()), ("einmal-offset", "7".to_owned())]);
    all.extend(site.headers_of_the_release());
    let producer: FutureProducer = client(&kafka.hosts).set("transactional.id", &site.name).create().unwrap();
    producer.init_transactions(PATIENCE).unwrap();
    for (partition, all, commits) in [(0, &all[..], true), (0, &[], false), (1, &[], false), (2, &[], true)] {
        producer.begin_transaction().unwrap();
        let record =
            FutureRecord::to(&topic).partition(partition).key("k").payload("hi").headers(headers(all));
        producer.send(record, PATIENCE).await.unwrap();
        if commits { producer.commit_transaction(PATIENCE) } else { producer.abort_transaction(PATIENCE) }
            .unwrap();
    }
    let end = |partition| kafka.producer.client().fetch_watermarks(&topic, partition, PATIENCE).unwrap().1;
    until("the markers are written", || [0, 1, 2].map(end) == [4, 2, 2]);
    assert_eq!(kafka.collect(&[], 3), [1, 0, 1]);

    kafka.start(kafka.worker(&site.name), &site.shop);
    let delivery = site.runs_that_of_the_release().await;
    assert_eq!((delivery.position().partition(), delivery.position().offset()), (Some(2), Some(7)));
    assert_eq!(kafka.collect(&["--scope", "billing"], 0), [1, 1, 0]);
    let letter = &site.letters().await[0];
    assert_eq!(json!([letter.scope, letter.reason]), json!(["billing", "foreign"]));
}
