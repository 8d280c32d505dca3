//! `order_by_key` on real brokers, with handlers that hang until the test lets them continue.

use std::sync::{Arc, Mutex};

use einmal::worker::Limits;
use einmal::{DedupStore, SledStore};
use einmal_app::{CancellationToken, Consumer, Json, Service, Source, Sqs, State, handler, store};
use einmal_services::sqs;
use einmal_tests::kafka::{CustomRecord, Topic};

use super::{
    KEYS, PARTITIONS, by_key, id_and_key, kafka_consumer, produce, until_committed, until_count, waiting,
};
use crate::common::Running;

#[derive(Default)]
struct Calls {
    failing: Vec<i32>,
    to_hang: Vec<i32>,
    hanging: usize,
    done: Vec<i32>,
}

struct Dependency {
    calls: Mutex<Calls>,
    responds: CancellationToken,
    store: SledStore,
    _folder: tempfile::TempDir,
}

async fn call(Json(number): Json<i32>, State(dependency): State<Arc<Dependency>>) -> anyhow::Result<()> {
    let calls = || dependency.calls.lock().unwrap();
    anyhow::ensure!(!calls().failing.contains(&number), "the call failed");
    if calls().to_hang.contains(&number) {
        calls().hanging += 1;
        dependency.responds.cancelled().await;
    }
    calls().done.push(number);
    Ok(())
}

impl Dependency {
    async fn start(consumer: Consumer<impl Source>, calls: Calls) -> (Arc<Self>, Running) {
        let folder = tempfile::tempdir().unwrap();
        let store = store::sled(folder.path()).await.unwrap();
        let service = Service::builder(Arc::new(store.clone()) as Arc<dyn DedupStore>);
        let this = Arc::new(Self {
            calls: calls.into(),
            responds: CancellationToken::new(),
            store,
            _folder: folder,
        });
        let service = service.consume(consumer.order_by_key(), handler(call).with_state(this.clone()));
        (this, Running::start(service))
    }

    async fn until_done(&self, count: usize) -> Vec<i32> {
        until_count("handled messages", count, async || self.calls.lock().unwrap().done.len()).await;
        self.calls.lock().unwrap().done.clone()
    }
}

#[tokio::test]
async fn backlog_of_an_outage_uses_every_handler_on_kafka() {
    const HANDLERS: usize = 7;
    let Some(topic) = Topic::for_test("catch-up", PARTITIONS, &[]).await.unwrap() else { return };
    // Only messages that have never failed hang. They are the last of their keys, so that every head has its turn.
    let calls = Calls { failing: (0..KEYS).collect(), to_hang: (90..100).collect(), ..Calls::default() };
    let (dependency, running) = Dependency::start(kafka_consumer(&topic).concurrency(HANDLERS), calls).await;
    produce(&topic, 0..100);
    until_count("waiting messages", 100, async || waiting(&dependency.store).await).await;

    dependency.calls.lock().unwrap().failing.clear();
    until_count("concurrent handlers", HANDLERS, async || dependency.calls.lock().unwrap().hanging).await;
    produce(&topic, 100..200);
    dependency.responds.cancel();
    assert_eq!(by_key(dependency.until_done(200).await), by_key(0..200));
    until_committed(&topic, 200).await;
    running.stop().await.unwrap();
}

#[tokio::test]
async fn hanging_keys_and_keyless_records_delay_no_other_key_on_kafka() {
    let Some(topic) = Topic::for_test("hanging", PARTITIONS, &[]).await.unwrap() else { return };
    let messages = Vec::from_iter((0..600).map(id_and_key));
    let records = (0..).zip(&messages).map(|(number, (id, key))| CustomRecord {
        partition: number % KEYS % 3,
        id: Some(id),
        key: match number % (2 * KEYS) {
            0 | 14 => None,
            4 | 10 => Some(&[][..]),
            _ => Some(key.as_bytes()),
        },
        payload: Some(id.as_bytes()),
        headers: Vec::new(),
    });
    topic.send(&Vec::from_iter(records)).unwrap();
    // The first record of each partition hangs. Those in their lanes exceed this limit, unless they are offloaded.
    let consumer = kafka_consumer(&topic).limits(Limits { deliveries: 128, ..Limits::default() });
    let calls = Calls { to_hang: vec![0, 1, 2], ..Calls::default() };
    let (dependency, running) = Dependency::start(consumer, calls).await;
    assert_eq!(by_key(dependency.until_done(420).await), by_key((0..600).filter(|number| number % KEYS > 2)));

    dependency.responds.cancel();
    assert_eq!(by_key(dependency.until_done(600).await), by_key(0..600));
    until_committed(&topic, 600).await;
    running.stop().await.unwrap();
}

/// Checks that the other messages of `0..10` pass one that fails and one that hangs.
async fn assert_unordered(consumer: Consumer<impl Source>) {
    let calls = Calls { failing: vec![0], to_hang: vec![1], ..Calls::default() };
    let (dependency, running) = Dependency::start(consumer, calls).await;
    assert_eq!(by_key(dependency.until_done(8).await), by_key(2..10));
    dependency.responds.cancel();
    running.stop().await.unwrap();
}

#[tokio::test]
async fn standard_queue_stays_unordered_on_sqs() {
    let Some(queue) = sqs::Queue::for_test("by-key", false).await else { return };
    queue.publish((0..10).map(id_and_key).map(|(id, _)| (id.clone(), "one".to_owned(), id))).await;
    let consumer = Sqs::new(queue.client.clone()).subscribe(&queue.url, "ledger");
    assert_unordered(consumer.configure_client(|config| config.wait_time(std::time::Duration::from_secs(1))))
        .await;
}
