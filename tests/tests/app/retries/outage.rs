//! An outage behind a handler that takes no transaction dead-letters nothing, with the default settings.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use einmal::DedupStore;
use einmal_app::{Json, Service, State, handler, store};
use einmal_services::postgres::Cluster;
use einmal_services::server_folder;
use einmal_tests::kafka::Topic;

use super::{KEYS, PARTITIONS, by_key, kafka_consumer, produce, until_count, waiting, wake};
use crate::brokers::dead_letters;
use crate::common::Running;

/// The provider of the key 0.
#[derive(Default)]
struct Provider {
    is_back: AtomicBool,
    failures: AtomicUsize,
    done: Mutex<Vec<i32>>,
}

async fn call(Json(number): Json<i32>, State(provider): State<Arc<Provider>>) -> anyhow::Result<()> {
    if number % KEYS == 0 && !provider.is_back.load(SeqCst) {
        provider.failures.fetch_add(1, SeqCst);
        anyhow::bail!("connection refused");
    }
    provider.done.lock().unwrap().push(number);
    Ok(())
}

#[tokio::test]
async fn message_outlasts_five_attempts_on_postgres_and_keeps_its_place() {
    let Some(topic) = Topic::for_test("outage", PARTITIONS, &[]).await.unwrap() else { return };
    let folder = server_folder().unwrap();
    let Some(server) = Cluster::make(folder.path()).unwrap() else { return };
    server.start(&[]).unwrap();
    let store: Arc<dyn DedupStore> = Arc::new(store::postgres(&server.address()).await.unwrap());
    let provider = Arc::<Provider>::default();
    let done = async || provider.done.lock().unwrap().len();
    produce(&topic, 0..3 * KEYS);
    let calls = handler(call).with_state(provider.clone());
    let running = Running::start(Service::builder(store.clone()).consume(kafka_consumer(&topic), calls));

    until_count("the messages of other keys", 27, done).await;
    until_count("the waiting messages", 3, async || waiting(&store).await).await;
    until_count("a sixth failure", 1, async || {
        wake(&store).await;
        usize::from(provider.failures.load(SeqCst) > 5)
    })
    .await;
    provider.is_back.store(true, SeqCst);
    wake(&store).await;
    until_count("all messages", 30, done).await;
    assert_eq!(dead_letters(&store).await, 0);
    running.stop().await.unwrap();
    assert_eq!(by_key(provider.done.lock().unwrap().clone()), by_key(0..3 * KEYS));
}
