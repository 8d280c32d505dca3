//! An rdkafka loop under kills, when a broker dies, and in an outage that outlasts its poll interval.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal_app::operator::{Filter, Operator};
use einmal_app::{
    Consumer, Context, DedupKey, DedupStore, Failure, MemoryStore, MessageId, Plain, Scope, Service, kafka,
    store,
};
use einmal_services::postgres::Cluster;
use einmal_services::wait::{until, until_async};
use einmal_services::{Service::Kafka, address_or_skip, server_folder, short_or_long, skip};
use einmal_test_support::example::{Worker, program};
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::consumer::{BaseConsumer, Consumer as _, StreamConsumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::mocking::{MockCluster, MockCoordinator};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use rustix::process::Signal;
use serde_json::json;
use sqlx::PgPool;

const TIMEOUT: Duration = Duration::from_secs(120);

/// A topic with one partition, and a group of the same name.
struct Topic {
    name: String,
    client: ClientConfig,
    producer: FutureProducer,
}

impl Topic {
    async fn create(brokers: &str) -> Self {
        let topic = Self::new(brokers);
        let admin: AdminClient<_> = ClientConfig::new().set("bootstrap.servers", brokers).create().unwrap();
        let new = NewTopic::new(&topic.name, 1, TopicReplication::Fixed(1));
        admin.create_topics([&new], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
        topic
    }

    fn new(brokers: &str) -> Self {
        let (name, mut client) = (format!("payments-{:016x}", rand::random::<u64>()), ClientConfig::new());
        let producer = client.set("bootstrap.servers", brokers).create().unwrap();
        client
            .set("group.id", &name)
            .set("auto.offset.reset", "earliest")
            .set("enable.auto.offset.store", "false");
        Self { name, client, producer }
    }

    /// Returns the message's offset.
    async fn send(&self, payload: &str) -> i64 {
        let record = FutureRecord::<(), _>::to(&self.name).payload(payload);
        self.producer.send(record, TIMEOUT).await.unwrap().offset
    }

    async fn send_with_key(&self, key: &str, id: &str) -> i64 {
        let payload = payment(id);
        let record = FutureRecord::to(&self.name).key(key).payload(&payload);
        self.producer.send(record, TIMEOUT).await.unwrap().offset
    }

    async fn until_committed(&self, offset: i64) {
        let (observer, mut partitions) =
            (self.client.create::<BaseConsumer>().unwrap(), TopicPartitionList::new());
        partitions.add_partition(&self.name, 0);
        until("the offset commit", TIMEOUT, || {
            let committed = observer.committed_offsets(partitions.clone(), TIMEOUT);
            committed.is_ok_and(|committed| committed.elements()[0].offset() == Offset::Offset(offset + 1))
        })
        .await;
    }
}

fn payment(id: &str) -> String {
    json!({"id": id, "account": 7, "cents": 100}).to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn kill_in_a_handler_leaves_no_claim_to_wait_for_and_each_payment_is_booked_once() {
    let Some(brokers) = address_or_skip(Kafka, "kafka_loop") else { return };
    let folder = server_folder().unwrap();
    let Some(database) = Cluster::make(folder.path()).unwrap() else {
        return skip("kafka_loop", "postgres", "");
    };
    database.start(&[]).unwrap();
    let pool = PgPool::connect(&database.address()).await.unwrap();
    sqlx::query("CREATE TABLE bookings (payment TEXT, account BIGINT, cents BIGINT)")
        .execute(&pool)
        .await
        .unwrap();
    let (store, topic) = (store::inbox(pool.clone()).await.unwrap(), Topic::create(&brokers).await);
    let mut command = program(env!("CARGO_BIN_EXE_kafka_loop"));
    command.env("KAFKA_BROKERS", &brokers).env("KAFKA_GROUP_ID", &topic.name).env("TOPIC", &topic.name);
    command.env("DATABASE_URL", database.address()).env("REPLICA", "ledger-0");

    let mut worker = Worker::spawn(&mut command);
    topic.send("not JSON").await;
    let ids: Vec<_> = (0..short_or_long(1, 10)).map(|number| format!("p{number}")).collect();
    for id in &ids {
        let mut lock = pool.begin().await.unwrap();
        sqlx::query("LOCK bookings").execute(&mut *lock).await.unwrap();
        topic.send(&payment(id)).await;
        until_async("the handler to wait for the lock", TIMEOUT, async || {
            let waits =
                "SELECT EXISTS (SELECT FROM pg_locks WHERE relation = 'bookings'::regclass AND NOT granted)";
            sqlx::query_scalar(waits).fetch_one(&pool).await.unwrap()
        })
        .await;
        drop(worker);
        lock.rollback().await.unwrap();
        let key = DedupKey::new(Scope::new("bookings").unwrap(), MessageId::new(id).unwrap());
        assert!(
            store.get(&key).await.unwrap().is_none(),
            "the next process would wait for this claim's lease"
        );

        worker = Worker::spawn(&mut command);
        until_async("the redelivery", TIMEOUT, async || store.get(&key).await.unwrap().is_some()).await;
        topic.until_committed(topic.send(&payment(id)).await).await;
    }
    let booked = sqlx::query_scalar::<_, String>("SELECT payment FROM bookings ORDER BY payment");
    assert_eq!(booked.fetch_all(&pool).await.unwrap(), ids);
    assert_eq!(Operator::new(store).dead_letters(&Filter::default(), 10).await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn loop_outlasts_a_dead_broker_and_a_failing_payment_and_exits_on_sigterm() {
    let folder = server_folder().unwrap();
    let Some(database) = Cluster::make(folder.path()).unwrap() else {
        return skip("kafka_loop", "postgres", "");
    };
    database.start(&[]).unwrap();
    let pool = PgPool::connect(&database.address()).await.unwrap();
    let schema = "CREATE TABLE bookings (number SERIAL, payment TEXT, account BIGINT, cents BIGINT, \
                  CONSTRAINT bug CHECK (payment <> 'bad'))";
    sqlx::query(schema).execute(&pool).await.unwrap();
    let cluster = MockCluster::new(3).unwrap();
    let topic = Topic::new(&cluster.bootstrap_servers());
    cluster.create_topic(&topic.name, 1, 3).unwrap();
    cluster.partition_leader(&topic.name, 0, Some(1)).unwrap();
    cluster.coordinator(MockCoordinator::Group(topic.name.clone()), 2).unwrap();
    let mut command = program(env!("CARGO_BIN_EXE_kafka_loop"));
    command.env("KAFKA_BROKERS", cluster.bootstrap_servers()).env("KAFKA_GROUP_ID", &topic.name);
    command.env("TOPIC", &topic.name).env("DATABASE_URL", database.address()).env("REPLICA", "ledger-0");

    let mut worker = Worker::spawn(&mut command);
    topic.until_committed(topic.send(&payment("before")).await).await;
    // The mock removes a single dead broker from its metadata before the client reports an error.
    for broker in 1..=3 {
        cluster.broker_down(broker).unwrap();
    }
    worker.until("the client's error", |worker| worker.has_logged("Kafka: "));
    cluster.broker_up(2).and(cluster.broker_up(3)).unwrap();
    cluster.partition_leader(&topic.name, 0, Some(3)).unwrap();
    topic.send_with_key("a", "bad").await;
    topic.send_with_key("a", "follower").await;
    topic.until_committed(topic.send_with_key("b", "other").await).await;

    sqlx::query("ALTER TABLE bookings DROP CONSTRAINT bug").execute(&pool).await.unwrap();
    let mut booked = Vec::<String>::new();
    until_async("the retry", TIMEOUT, async || {
        let select = sqlx::query_scalar("SELECT payment FROM bookings ORDER BY number");
        booked = select.fetch_all(&pool).await.unwrap();
        booked.len() >= 4
    })
    .await;
    assert_eq!(booked, ["before", "other", "bad", "follower"]);
    worker.signal(Signal::TERM);
    assert_eq!(worker.wait_for_exit().0, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn loops_that_exceed_the_poll_interval_rejoin_and_repeat_nothing() {
    #[derive(Default)]
    struct Seen {
        deliveries: usize,
        has_exceeded_interval: bool,
        effects: Vec<String>,
    }

    let Some(brokers) = address_or_skip(Kafka, "kafka_loop") else { return };
    let mut topic = Topic::create(&brokers).await;
    topic.client.set("max.poll.interval.ms", "1500").set("session.timeout.ms", "1500");
    topic.client.set("heartbeat.interval.ms", "100");
    topic.send(&payment("a")).await;
    let last = topic.send(&payment("b")).await;

    let (store, seen) = (MemoryStore::default(), Arc::<Mutex<Seen>>::default());
    let run_loop = async || {
        let shared = Arc::clone(&seen);
        let book = Plain(move |context: Context| {
            let mut seen = shared.lock().unwrap();
            // The outage ends when Kafka has moved the partition to the other loop.
            if seen.deliveries < 2 {
                return std::future::ready(Err(Failure::unavailable("an outage")));
            }
            seen.effects.push(context.key().id().as_str().to_owned());
            std::future::ready(Ok(()))
        });
        let (payments, ledger) = Consumer::from_loop("ledger");
        let _service =
            Service::builder(store.clone()).consume(payments.id_at("/id"), book).start().await.unwrap();
        let consumer: StreamConsumer = topic.client.create().unwrap();
        consumer.subscribe(&[&topic.name]).unwrap();
        loop {
            match consumer.recv().await {
                Ok(message) => {
                    seen.lock().unwrap().deliveries += 1;
                    ledger.process(kafka::delivery_of(&message)).await.unwrap();
                    let _ = consumer.store_offset_from_message(&message);
                }
                Err(KafkaError::MessageConsumption(code)) => {
                    seen.lock().unwrap().has_exceeded_interval |= code == RDKafkaErrorCode::PollExceeded;
                }
                Err(fatal) => return fatal,
            }
        }
    };
    tokio::select! {
        fatal = run_loop() => panic!("{fatal}"),
        fatal = run_loop() => panic!("{fatal}"),
        () = async {
            until("the client's error", TIMEOUT, || seen.lock().unwrap().has_exceeded_interval).await;
            topic.until_committed(last).await;
        } => {}
    }
    assert_eq!(seen.lock().unwrap().effects, ["a", "b"]);
}
