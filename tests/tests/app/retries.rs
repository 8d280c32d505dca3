//! Durable retries on real servers. A message's ID and payload are its number, and its key is that number's last digit.

mod adapters;
mod batch_order;
mod deploys;
mod inbox;
mod incidents;
mod key_order;
mod outage;
mod priority;
mod shared_row;

use einmal::DedupStore;
use einmal::store::queue::Wake;
use einmal_app::{Consumer, Kafka, KafkaTopics, store};
use einmal_redis::RedisStore;
use einmal_services::redis::{Flavour, Server};
use einmal_tests::kafka::{CustomRecord, Topic};
use einmal_tests::running::{POLL_INTERVAL, Progress};

const KEYS: i32 = 10;
const PARTITIONS: usize = 3;

fn id_and_key(number: i32) -> (String, String) {
    (number.to_string(), (number % KEYS).to_string())
}

fn kafka_consumer(topic: &Topic) -> Consumer<KafkaTopics> {
    Kafka::from_vars([("KAFKA_BROKERS", &topic.brokers)]).unwrap().subscribe(&topic.name, &topic.name)
}

fn produce(topic: &Topic, numbers: impl Iterator<Item = i32>) {
    let messages = Vec::from_iter(numbers.map(|number| (number, id_and_key(number))));
    let records = messages.iter().map(|(number, (id, key))| CustomRecord {
        partition: number % KEYS % i32::try_from(PARTITIONS).unwrap(),
        id: Some(id),
        key: Some(key.as_bytes()),
        payload: Some(id.as_bytes()),
        headers: Vec::new(),
    });
    topic.send(&Vec::from_iter(records)).unwrap();
}

pub(crate) async fn until_count(description: &str, target: usize, count: impl AsyncFn() -> usize) {
    let mut progress = Progress::new(description, target);
    while !progress.has_reached_target(count().await).unwrap() {
        tokio::time::sleep(5 * POLL_INTERVAL).await;
    }
}

async fn until_committed(topic: &Topic, count: usize) {
    until_count("committed offsets", count, async || topic.committed().unwrap().iter().sum()).await;
}

pub(crate) async fn waiting(store: &impl DedupStore) -> usize {
    let queues = store.queue().unwrap().look().await.unwrap();
    queues.iter().map(|counts| counts.waiting).sum::<u64>().try_into().unwrap()
}

/// Returns a new server with its folder, and a store on it. It is Valkey, which confirms a write before its sync.
pub(crate) async fn redis_with_everysec() -> Option<((Server, tempfile::TempDir), RedisStore)> {
    let program = Flavour::Valkey.program_or_skip()?;
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::new(&program, folder.path(), &["appendfsync everysec"]).unwrap();
    server.start().unwrap();
    let store = store::redis(server.address()).await.unwrap();
    Some(((server, folder), store))
}

/// Skips the delays of the waiting messages.
async fn wake(store: &impl DedupStore) {
    let queues = store.queue().unwrap();
    for counts in queues.look().await.unwrap() {
        queues.wake(&counts.queue, Wake::Soonest(1000)).await.unwrap();
    }
}

/// Groups numbers by their key, and preserves the order within each key.
fn by_key(numbers: impl IntoIterator<Item = i32>) -> Vec<i32> {
    let mut numbers = Vec::from_iter(numbers);
    numbers.sort_by_key(|number| number % KEYS);
    numbers
}
