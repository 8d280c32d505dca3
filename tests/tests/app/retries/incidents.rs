//! Partial failures on each broker, with the defaults of `Service::builder`.
//!
//! The API of one tenant is down, that of another times out, and a bug hits one message in each Kafka partition. The
//! service is restarted once during the incident, and once with the fix.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::{Context, DedupStore, Failure, MemoryStore};
use einmal_amqp::{AmqpMessage, Queues};
use einmal_app::nats::async_nats::{self, jetstream};
use einmal_app::{
    Consumer, DurableRetries, Json, Nats, RabbitMq, Service, Source, Sqs, State, handler, store,
};
use einmal_services::wait::until_async;
use einmal_services::{nats, sqs};
use einmal_tests::amqp::Queue;
use einmal_tests::kafka::Topic;

use super::{
    KEYS, PARTITIONS, by_key, id_and_key, kafka_consumer, produce, until_committed, until_count, waiting,
    wake,
};
use crate::brokers::dead_letters;
use crate::common::{Running, TIMEOUT};

const BUGS: [i32; 3] = [12, 13, 14];
/// The second batch repeats some messages that are done, and some that wait.
const BATCHES: [Range<i32>; 2] = [0..100, 80..150];
const ALL: Range<i32> = 0..150;

#[derive(Clone, Copy, PartialEq)]
enum Order {
    None,
    PerKey,
    /// Per key, and failing messages stay in the broker.
    InBroker,
}

#[derive(Default)]
struct World {
    is_fixed: bool,
    done: Vec<i32>,
    /// What each attempt of a message saw.
    attempts: BTreeMap<i32, Vec<String>>,
}

fn fails(number: i32) -> bool {
    number % KEYS < 2 || BUGS.contains(&number)
}

async fn book(
    context: Context,
    Json(number): Json<i32>,
    State(world): State<Arc<Mutex<World>>>,
) -> Result<(), Failure> {
    let (delivery, mut world) = (context.delivery(), world.lock().unwrap());
    let properties = delivery.original::<AmqpMessage>().map(|message| &message.properties);
    let seen = (delivery.position(), delivery.key(), delivery.headers(), delivery.sent_at(), properties);
    world.attempts.entry(number).or_default().push(format!("{seen:?}"));
    if fails(number) && !world.is_fixed {
        return Err(if number % KEYS == 1 {
            Failure::unavailable("timed out")
        } else {
            Failure::retry("it failed")
        });
    }
    world.done.push(number);
    Ok(())
}

async fn run<K: Source>(order: Order, consumer: impl Fn() -> Consumer<K>, publish: impl AsyncFn(Range<i32>)) {
    let (folder, world) = (tempfile::tempdir().unwrap(), Arc::<Mutex<World>>::default());
    let memory = Arc::new(MemoryStore::default());
    let mut open = None::<einmal::SledStore>;
    let mut start = async || {
        // A service leaves a store open while its `Arc` has another owner.
        if let Some(previous) = open.take() {
            previous.close_store().await.unwrap();
        }
        let store: Arc<dyn DedupStore> = match order {
            Order::InBroker => memory.clone(),
            Order::None | Order::PerKey => {
                Arc::new(open.insert(store::sled(folder.path()).await.unwrap()).clone())
            }
        };
        let service =
            Service::builder(store.clone()).consume(consumer(), handler(book).with_state(world.clone()));
        (store, Running::start(service))
    };
    let done = async || world.lock().unwrap().done.len();
    let follows_bug = |number: i32| BUGS.iter().any(|&bug| bug < number && bug % KEYS == number % KEYS);
    for batch in BATCHES {
        let (held, others): (Vec<_>, Vec<_>) = (0..batch.end)
            .partition(|&number| fails(number) || (order != Order::None && follows_bug(number)));
        publish(batch).await;
        let (store, running) = start().await;
        until_count("the messages of other keys", others.len(), done).await;
        if order == Order::InBroker {
            assert_eq!(waiting(&store).await, 0);
        } else {
            until_count("waiting messages", held.len(), async || waiting(&store).await).await;
            until_async("more than five attempts", TIMEOUT, async || {
                wake(&store).await;
                world.lock().unwrap().attempts[&0].len() > 5
            })
            .await;
        }
        running.stop().await.unwrap();
    }

    world.lock().unwrap().is_fixed = true;
    let (store, running) = start().await;
    until_count("all messages", ALL.len(), done).await;
    until_count("waiting messages", 0, async || waiting(&store).await).await;
    assert_eq!(dead_letters(&store).await, 0);
    running.stop().await.unwrap();
    let mut world = world.lock().unwrap();
    if order == Order::None {
        world.done.sort_unstable();
    }
    assert_eq!(by_key(world.done.clone()), by_key(ALL));
    for seen in world.attempts.values() {
        assert!(seen.iter().all(|retry| *retry == seen[0]), "{seen:#?}");
    }
}

#[tokio::test]
async fn failures_delay_only_their_keys_on_kafka() {
    let Some(topic) = Topic::for_test("incidents", PARTITIONS, &[]).await.unwrap() else { return };
    run(Order::PerKey, || kafka_consumer(&topic), async |numbers| produce(&topic, numbers)).await;
    until_committed(&topic, BATCHES.iter().map(Range::len).sum()).await;
}

#[tokio::test]
async fn failures_delay_only_their_keys_on_rabbitmq() {
    let Some(queue) = Queue::for_test("incidents", Queues::quorum()).await.unwrap() else { return };
    // The held messages would fill this prefetch.
    let consumer = || {
        let consumer = RabbitMq::new(&queue.address).subscribe(&queue.name, "ledger");
        consumer.order_by_header("key").configure_client(|config| config.prefetch(20))
    };
    run(Order::PerKey, consumer, async |numbers| {
        for (id, key) in numbers.map(id_and_key) {
            queue.send_keyed(id, key).await.unwrap();
        }
    })
    .await;
    queue.until_empty().await.unwrap();
}

#[tokio::test]
async fn failures_delay_only_their_subjects_on_nats() {
    let Some(program) = nats::program_or_skip() else { return };
    let server = nats::Server::start(&program, "").unwrap();
    let mut client = jetstream::new(async_nats::connect(server.address()).await.unwrap());
    client.set_timeout(TIMEOUT);
    let stream = jetstream::stream::Config { subjects: vec!["events.*".into()], .."events".into() };
    client.create_stream(stream).await.unwrap();
    let consumer = || Nats::new(server.address()).subscribe("events", "ledger").order_by_key();
    run(Order::PerKey, consumer, async |numbers| {
        for (id, key) in numbers.map(id_and_key) {
            let mut headers = async_nats::HeaderMap::new();
            headers.insert("message-id", id.as_str());
            client
                .publish_with_headers(format!("events.{key}"), headers, id.into())
                .await
                .unwrap()
                .await
                .unwrap();
        }
    })
    .await;
}

async fn run_on_sqs(order: Order) {
    let Some(queue) = sqs::Queue::for_test("incidents", order != Order::None).await else { return };
    let consumer = || {
        let mut consumer = Sqs::new(queue.client.clone()).subscribe(&queue.url, "ledger");
        if order == Order::InBroker {
            consumer = consumer.durable_retries(DurableRetries::default());
        }
        consumer.configure_client(|config| config.wait_time(Duration::from_secs(1)))
    };
    run(order, consumer, async |numbers| {
        queue.publish(numbers.map(id_and_key).map(|(id, key)| (id.clone(), key, id))).await;
    })
    .await;
    assert_eq!(queue.count().await, 0);
}

#[tokio::test]
async fn failures_delay_no_other_message_on_sqs() {
    run_on_sqs(Order::None).await;
}

#[tokio::test]
async fn failing_fifo_groups_move_into_an_embedded_store() {
    run_on_sqs(Order::PerKey).await;
}

#[tokio::test]
async fn failing_fifo_groups_stay_in_sqs_with_another_store() {
    run_on_sqs(Order::InBroker).await;
}
