//! A dead letter holds its key under a backlog, where Kafka's waiting messages are offloaded.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::claim::{SettleAnswer, SettleRequest, Transition};
use einmal::store::LocalState;
use einmal::store::queue::QueueStore;
use einmal::{DedupStore, SledStore, StoreError};
use einmal_app::{Failure, Json, Kafka, Service, State, handler, store};
use einmal_services::wait::until_async;
use einmal_test_support::hooks::{Hooked, Hooks};
use einmal_tests::kafka::{CustomRecord, Topic};

use crate::common::{Running, TIMEOUT};
use crate::retries::waiting;

const KEYS: u32 = 1000;
const PARTITIONS: u32 = 3;
/// The messages of a key are offloaded once it has run for a second.
const REJECTION_TIME: Duration = Duration::from_millis(1100);

/// This exceeds the interval at which the worker offloads.
const STALL: Duration = Duration::from_millis(300);
const DEAD_LETTERS_PER_STALL: u32 = 100;

/// Blocks the test's only thread after some dead letters, as a busy machine would. The worker then offloads just when
/// those messages are on their way to hold their keys.
#[derive(Clone, Debug)]
struct Stalling {
    store: SledStore,
    dead_letters: Arc<AtomicU32>,
}

#[async_trait]
impl Hooks for Stalling {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.store
    }

    fn local_state(&self) -> Option<&LocalState> {
        self.store.local_state()
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        self.store.queue()
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>> {
        let is_dead_letter = requests.iter().any(|request| matches!(request.verb, Transition::DeadLettered));
        let responses = self.store.settle_many(requests).await;
        if is_dead_letter
            && self.dead_letters.fetch_add(1, Ordering::Relaxed).is_multiple_of(DEAD_LETTERS_PER_STALL)
        {
            std::thread::sleep(STALL);
        }
        responses
    }
}

type Booked = Arc<Mutex<Vec<u32>>>;

/// The key of a message is half of its number. The first message of each key is rejected.
async fn book(Json(number): Json<u32>, State(booked): State<Booked>) -> Result<(), Failure> {
    if number.is_multiple_of(2) {
        tokio::time::sleep(REJECTION_TIME).await;
        return Err(Failure::reject("no tax rate"));
    }
    booked.lock().unwrap().push(number);
    Ok(())
}

fn publish(topic: &Topic) {
    let messages = (0..2 * KEYS).map(|number| (number / 2, number.to_string()));
    let messages = Vec::from_iter(messages.map(|(key, id)| (key % PARTITIONS, key.to_string(), id)));
    let records = messages.iter().map(|(partition, key, id)| CustomRecord {
        partition: partition.cast_signed(),
        id: Some(id),
        key: Some(key.as_bytes()),
        payload: Some(id.as_bytes()),
        headers: Vec::new(),
    });
    topic.send(&Vec::from_iter(records)).unwrap();
}

#[tokio::test]
async fn slow_rejections_hold_their_keys_while_a_backlog_is_offloaded() {
    let Some(topic) = Topic::for_test("backlog", PARTITIONS as usize, &[]).await.unwrap() else { return };
    publish(&topic);
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let store = store::sled(&folder).await.unwrap();
    let booked = Booked::default();
    let consumer = Kafka::new(topic.brokers.clone()).subscribe(&topic.name, &topic.name);
    let consumer = consumer.order_by_key().concurrency(1024);
    let book = handler(book).with_state(booked.clone());
    let stalling = Hooked(Stalling { store: store.clone(), dead_letters: Arc::default() });
    let running = Running::start(Service::builder(stalling).consume(consumer, book));

    until_async("a placeholder and a follower for each key", TIMEOUT, async || {
        !booked.lock().unwrap().is_empty() || waiting(&store).await == 2 * KEYS as usize
    })
    .await;
    running.stop().await.unwrap();
    assert_eq!(*booked.lock().unwrap(), [0; 0], "these messages have overtaken a dead letter");
}
