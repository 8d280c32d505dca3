//! A batch handler that reports a result for each message can't complete a key's message after an earlier one failed.

use std::sync::{Arc, Mutex};

use einmal::MemoryStore;
use einmal_amqp::Queues;
use einmal_app::{
    Consumer, DurableRetries, Failure, Job, Jobs, Json, RabbitMq, Service, Source, State, handler,
};
use einmal_tests::amqp::Queue;
use einmal_tests::kafka::Topic;

use super::{KEYS, PARTITIONS, by_key, id_and_key, kafka_consumer, produce, until_count};
use crate::common::Running;

const ALL: std::ops::Range<i32> = 0..6 * KEYS;

#[derive(Default)]
struct Api {
    has_failed: Vec<i32>,
    done: Vec<i32>,
    batches: Vec<Vec<i32>>,
}

/// Fails the second and the fourth message of each key once, and continues with the rest of the batch. With durable
/// retries, the fourth fails among the messages that have followed the second into the store.
async fn send(
    batch: Vec<Json<i32>>,
    State(api): State<Arc<Mutex<Api>>>,
) -> Result<Vec<Result<(), Failure>>, Failure> {
    let mut api = api.lock().unwrap();
    let batch = Vec::from_iter(batch.into_iter().map(|Json(number)| number));
    api.batches.push(batch.clone());
    let result = |number: i32| {
        if [1, 3].contains(&(number / KEYS)) && !api.has_failed.contains(&number) {
            api.has_failed.push(number);
            return Err(Failure::retry("refused"));
        }
        api.done.push(number);
        Ok(())
    };
    Ok(batch.into_iter().map(result).collect())
}

async fn run(store: MemoryStore, consumer: Consumer<impl Source>) -> Api {
    let api = Arc::<Mutex<Api>>::default();
    let running =
        Running::start(Service::builder(store).consume(consumer, handler(send).with_state(api.clone())));
    until_count("all messages", ALL.len(), async || api.lock().unwrap().done.len()).await;
    running.stop().await.unwrap();
    std::mem::take(&mut *api.lock().unwrap())
}

impl Api {
    fn assert_ordered(&self) {
        assert_eq!(by_key(self.done.clone()), by_key(ALL), "{:?}", self.batches);
    }

    fn has_mixed_batch(&self) -> bool {
        self.batches.iter().any(|batch| batch.len() > 1)
    }

    fn has_repeated_key(&self) -> bool {
        self.batches
            .iter()
            .any(|batch| by_key(batch.clone()).windows(2).any(|pair| pair[0] % KEYS == pair[1] % KEYS))
    }
}

#[tokio::test]
async fn batches_keep_the_order_that_was_asked_for_on_kafka() {
    let Some(topic) = Topic::for_test("batch-order", PARTITIONS, &[]).await.unwrap() else { return };
    produce(&topic, ALL);
    let consumer = |group| {
        einmal_app::Kafka::new(&topic.brokers).subscribe(&topic.name, &format!("{}-{group}", topic.name))
    };
    let durable = DurableRetries::default();
    for (group, retries) in [("in-place", None), ("stored", Some(durable))] {
        let ordered = consumer(group).order_by_key().durable_retries(retries).circuit_breaker(None);
        let api = run(MemoryStore::default(), ordered).await;
        api.assert_ordered();
        assert!(api.has_mixed_batch(), "{:?}", api.batches);
    }
    let overtaking = consumer("overtake").order_by_key().durable_retries(durable.overtake(true));
    for unchanged in [overtaking, kafka_consumer(&topic).durable_retries(durable)] {
        assert!(run(MemoryStore::default(), unchanged).await.has_repeated_key());
    }
}

#[tokio::test]
async fn batches_keep_the_order_of_a_header_on_rabbitmq() {
    let Some(queue) = Queue::for_test("batch-order", Queues::quorum()).await.unwrap() else { return };
    for (id, key) in ALL.map(id_and_key) {
        queue.send_keyed(id, key).await.unwrap();
    }
    let consumer = RabbitMq::new(&queue.address).subscribe(&queue.name, "ledger").order_by_header("key");
    run(MemoryStore::default(), consumer.durable_retries(DurableRetries::default())).await.assert_ordered();
}

#[tokio::test]
async fn batches_keep_the_order_of_jobs() {
    let store = MemoryStore::default();
    let jobs = Jobs::builder(store.clone(), "ledger").build().unwrap();
    jobs.enqueue_all(ALL.map(id_and_key).map(|(id, key)| Job::new(id.clone(), id).ordering_key(key)))
        .await
        .unwrap();
    let api = run(store, Consumer::jobs(&jobs)).await;
    api.assert_ordered();
    assert!(api.has_mixed_batch(), "{:?}", api.batches);
}
