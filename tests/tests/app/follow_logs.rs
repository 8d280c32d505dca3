//! A job queue that follows a consumer of Kafka or NATS.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::{Context, Failure, MemoryStore};
use einmal_app::nats::async_nats::{self, jetstream};
use einmal_app::{Consumer, Job, Jobs, Kafka, KafkaTopics, Nats, Service, Source, State, handler};
use einmal_services::nats;
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT, send};
use einmal_tests::log_broker::id_of;
use rdkafka::producer::{DefaultProducerContext, Producer, ThreadedProducer};
use tokio::sync::watch;

use crate::common::{Running, TIMEOUT, refusal, until};

const SCOPE: &str = "payments";
/// The delay of a job that follows nothing. A timer that does not wait for its consumer would run before that job.
const CONTROL_DELAY: Duration = Duration::from_millis(1500);

#[derive(Default)]
struct Ledger {
    /// The replica whose handlers hang.
    blocked: watch::Sender<Option<usize>>,
    /// The replica that has handled each payment.
    payments: Mutex<HashMap<Vec<u8>, usize>>,
    /// For each job that has run, the number of payments that it has seen.
    jobs: Mutex<HashMap<String, usize>>,
}

async fn pay(context: Context, State((ledger, replica)): State<(Arc<Ledger>, usize)>) -> Result<(), Failure> {
    let mut blocked = ledger.blocked.subscribe();
    blocked.wait_for(|blocked| *blocked != Some(replica)).await.unwrap();
    ledger.payments.lock().unwrap().insert(context.payload().to_vec(), replica);
    Ok(())
}

async fn count_payments(context: Context, State(ledger): State<Arc<Ledger>>) -> Result<(), Failure> {
    let count = ledger.payments.lock().unwrap().len();
    ledger.jobs.lock().unwrap().insert(String::from_utf8_lossy(context.payload()).into_owned(), count);
    Ok(())
}

struct Shop {
    store: MemoryStore,
    timers: Jobs,
    controls: Jobs,
    ledger: Arc<Ledger>,
}

impl Shop {
    fn new() -> Self {
        let store = MemoryStore::default();
        let timers = Jobs::builder(store.clone(), "timers").build().unwrap();
        let controls = Jobs::builder(store.clone(), "controls").build().unwrap();
        Self { store, timers, controls, ledger: Arc::default() }
    }

    fn replica<K: Source>(&self, number: usize, consumer: Consumer<K>) -> Service<MemoryStore> {
        let state = (Arc::clone(&self.ledger), number);
        Service::builder(self.store.clone()).consume(consumer.order_by_key(), handler(pay).with_state(state))
    }

    /// Returns replica 0, which alone runs the jobs.
    fn with_timers<K: Source>(&self, consumer: Consumer<K>, scope: &str) -> Service<MemoryStore> {
        let count = || handler(count_payments).with_state(Arc::clone(&self.ledger));
        self.replica(0, consumer)
            .consume(Consumer::jobs(&self.timers).follows(scope), count())
            .consume(Consumer::jobs(&self.controls), count())
    }

    async fn start_timer(&self, id: &str) {
        self.timers.enqueue(Job::new(id, id.to_owned())).await.unwrap();
    }

    async fn start_timer_that_must_wait(&self, id: &str) {
        self.start_timer(id).await;
        self.controls.enqueue(Job::new("control", "control").after(CONTROL_DELAY)).await.unwrap();
        self.payments_seen_by("control").await;
        assert!(!self.ledger.jobs.lock().unwrap().contains_key(id), "the timer has not waited");
    }

    async fn payments_seen_by(&self, job: &str) -> usize {
        until(&format!("the job {job}"), || self.ledger.jobs.lock().unwrap().contains_key(job)).await;
        self.ledger.jobs.lock().unwrap()[job]
    }
}

/// Returns the number of payments in the first `records`, some of which are duplicates.
fn distinct(records: usize) -> usize {
    (0..records).map(id_of).collect::<HashSet<_>>().len()
}

fn subscribe(topic: &Topic) -> Consumer<KafkaTopics> {
    Kafka::from(topic.member()).topic(&topic.name)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timer_waits_for_the_kafka_partition_of_another_replica() {
    let Some(topic) = Topic::for_test("follow", 2, &[]).await.unwrap() else { return };
    let shop = Shop::new();
    let first = Running::start(shop.with_timers(subscribe(&topic), &topic.name));
    let second = Running::start(shop.replica(1, subscribe(&topic)));
    let mut sent = 0;
    loop {
        topic.produce(sent..sent + 2).unwrap();
        sent += 2;
        until("the payments", || shop.ledger.payments.lock().unwrap().len() == distinct(sent)).await;
        let replicas = Vec::from_iter(shop.ledger.payments.lock().unwrap().values().copied());
        if replicas.contains(&0) && replicas.contains(&1) {
            break;
        }
        assert!(sent < 2000, "one replica has both partitions");
    }

    shop.ledger.blocked.send_replace(Some(1));
    topic.produce(sent..sent + 20).unwrap();
    shop.start_timer_that_must_wait("timer").await;
    shop.ledger.blocked.send_replace(None);
    assert_eq!(shop.payments_seen_by("timer").await, distinct(sent + 20));
    first.stop().await.unwrap();
    second.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timer_waits_for_an_open_kafka_transaction_but_not_for_markers_or_aborted_records() {
    // Partition 1 has only aborted records, and partition 2 is empty, so neither ever gets an offset.
    let Some(topic) = Topic::for_test("follow", 3, &[]).await.unwrap() else { return };
    let producer: ThreadedProducer<DefaultProducerContext> =
        topic.client().set("transactional.id", &topic.name).create().unwrap();
    producer.init_transactions(WAIT_TIMEOUT).unwrap();
    let begin = |partition: i32, numbers: Range<usize>| {
        producer.begin_transaction().unwrap();
        numbers.for_each(|number| send(&producer, &topic.name, partition, number, "").unwrap());
        producer.flush(WAIT_TIMEOUT).unwrap();
    };
    begin(0, 0..3);
    producer.commit_transaction(WAIT_TIMEOUT).unwrap();
    for partition in [0, 1] {
        begin(partition, 100..103);
        producer.abort_transaction(WAIT_TIMEOUT).unwrap();
    }
    let shop = Shop::new();
    shop.start_timer("after markers").await;
    let running = Running::start(shop.with_timers(subscribe(&topic), &topic.name));
    assert_eq!(shop.payments_seen_by("after markers").await, 3);

    begin(0, 3..6);
    shop.start_timer_that_must_wait("during a transaction").await;
    producer.commit_transaction(WAIT_TIMEOUT).unwrap();
    assert_eq!(shop.payments_seen_by("during a transaction").await, distinct(6));
    running.stop().await.unwrap();
}

#[tokio::test]
async fn kafka_consumer_that_starts_at_the_latest_offset_cannot_be_followed() {
    let kafka = Kafka::new(format!("127.0.0.1:{}", einmal_services::free_port().unwrap()));
    let consumer = kafka.subscribe("payments", SCOPE).set("auto.offset.reset", "latest");
    let error = refusal(Shop::new().with_timers(consumer, SCOPE)).await;
    assert!(error.contains("auto.offset.reset=latest"), "{error}");
}

#[tokio::test]
async fn timer_waits_only_for_the_nats_messages_that_match_the_filter() {
    let Some(program) = nats::program_or_skip() else { return };
    let server = nats::Server::start(&program, "").unwrap();
    let mut context = jetstream::new(async_nats::connect(server.address()).await.unwrap());
    context.set_timeout(TIMEOUT);
    let stream = jetstream::stream::Config { subjects: vec!["shop.>".to_owned()], .."shop".into() };
    context.create_stream(stream).await.unwrap();
    let publish = async |subject: &'static str, id: u32| {
        context.publish(subject, format!(r#"{{"id":{id}}}"#).into()).await.unwrap().await.unwrap();
    };
    publish("shop.paid.a", 1).await;
    publish("shop.paid.b", 2).await;
    publish("shop.viewed.a", 3).await;
    let shop = Shop::new();
    shop.ledger.blocked.send_replace(Some(0));
    let consumer = Nats::new(server.address()).subscribe("shop", SCOPE).filter("shop.paid.*").id_at("/id");
    let running = Running::start(shop.with_timers(consumer, SCOPE));
    shop.start_timer_that_must_wait("behind payments").await;
    shop.ledger.blocked.send_replace(None);
    assert_eq!(shop.payments_seen_by("behind payments").await, 2);

    publish("shop.viewed.b", 4).await;
    shop.start_timer("behind a view").await;
    assert_eq!(shop.payments_seen_by("behind a view").await, 2);
    running.stop().await.unwrap();
}
