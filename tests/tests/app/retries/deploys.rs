//! A deploy that stops storing failed messages lets the stored ones finish first.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use einmal::{DedupStore, MemoryStore};
use einmal_amqp::Queues;
use einmal_app::{Consumer, DurableRetries, Json, RabbitMq, Service, Source, State, handler};
use einmal_tests::amqp::Queue;
use einmal_tests::kafka::Topic;

use super::{KEYS, PARTITIONS, by_key, id_and_key, kafka_consumer, produce, until_count, waiting, wake};
use crate::common::Running;

#[derive(Default)]
struct Ledger {
    is_fixed: AtomicBool,
    done: Mutex<Vec<i32>>,
}

async fn book(Json(number): Json<i32>, State(ledger): State<Arc<Ledger>>) -> anyhow::Result<()> {
    anyhow::ensure!(number != 0 || ledger.is_fixed.load(SeqCst), "a bug");
    ledger.done.lock().unwrap().push(number);
    Ok(())
}

/// Message 0 is in the store when `new` starts, and still fails when message 10 of its key has arrived.
async fn assert_order<K: Source>(
    old: Consumer<K>,
    new: Consumer<K>,
    publish: impl AsyncFn(std::ops::Range<i32>),
) {
    let (store, ledger) = (Arc::new(MemoryStore::default()) as Arc<dyn DedupStore>, Arc::<Ledger>::default());
    let start = |consumer| {
        Running::start(
            Service::builder(store.clone()).consume(consumer, handler(book).with_state(ledger.clone())),
        )
    };
    let done = async || ledger.done.lock().unwrap().len();
    publish(0..KEYS).await;
    let running = start(old.durable_retries(DurableRetries::default()));
    until_count("the messages of other keys", 9, done).await;
    until_count("the stored message", 1, async || waiting(&store).await).await;
    running.stop().await.unwrap();

    publish(KEYS..2 * KEYS).await;
    let running = start(new);
    // A strict order also blocks the other keys in the partition of message 10, of which there are three.
    until_count("the messages of other lanes", 1, async || usize::from(done().await >= 15)).await;
    ledger.is_fixed.store(true, SeqCst);
    wake(&store).await;
    until_count("all messages", 20, done).await;
    running.stop().await.unwrap();
    assert_eq!(by_key(ledger.done.lock().unwrap().clone()), by_key(0..2 * KEYS));
}

#[tokio::test]
async fn strict_order_lets_stored_messages_finish_first_on_kafka() {
    let Some(topic) = Topic::for_test("deploys", PARTITIONS, &[]).await.unwrap() else { return };
    let strict = kafka_consumer(&topic).strict_partition_order();
    assert_order(kafka_consumer(&topic), strict, async |numbers| produce(&topic, numbers)).await;
}

#[tokio::test]
async fn consumer_without_durable_retries_lets_stored_messages_finish_first_on_rabbitmq() {
    let Some(queue) = Queue::for_test("deploys", Queues::quorum()).await.unwrap() else { return };
    let consumer = || RabbitMq::new(&queue.address).subscribe(&queue.name, "ledger").order_by_header("key");
    assert_order(consumer(), consumer().durable_retries(None), async |numbers| {
        for (id, key) in numbers.map(id_and_key) {
            queue.send_keyed(id, key).await.unwrap();
        }
    })
    .await;
}
