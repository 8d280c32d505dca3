//! Job queues that follow a RabbitMQ consumer.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::{SledConfig, SledStore};
use einmal_amqp::Queues;
use einmal_app::{Consumer, Failure, Job, Jobs, RabbitMq, RabbitMqQueue, Service, State, handler};
use einmal_tests::amqp::{KINDS, Queue, declare, properties};
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};
use tempfile::TempDir;
use tokio::sync::watch;

use super::replica::{Database, Replica};
use super::rig::Store;
use crate::common::{Running, refusal, until};

const BACKLOG: usize = 40;
/// The backlog takes longer than a job that does not wait needs to start.
const WORK: Duration = Duration::from_millis(40);

/// The payments have no keys, so they are handled one after another.
struct Shop {
    queue: Queue,
    /// Whether each payment publishes another.
    refills: bool,
    is_open: watch::Sender<bool>,
    paid: AtomicUsize,
    /// The number of handled payments that each job has seen.
    seen: Mutex<Vec<usize>>,
}

impl Shop {
    fn new(queue: Queue, refills: bool) -> Arc<Self> {
        let is_open = watch::Sender::new(false);
        Arc::new(Self { queue, refills, is_open, paid: AtomicUsize::new(0), seen: Mutex::default() })
    }

    /// The prefetch is small, so that most of the backlog stays at the broker.
    fn payments(&self) -> Consumer<RabbitMqQueue> {
        let rabbitmq = RabbitMq::new(self.queue.address.clone());
        rabbitmq.subscribe(self.queue.name.clone(), "payments").order_by_key().prefetch(4)
    }

    async fn seen_by_job(&self, index: usize) -> usize {
        until("the job", || self.seen.lock().unwrap().len() > index).await;
        self.seen.lock().unwrap()[index]
    }
}

async fn pay(State(shop): State<Arc<Shop>>) -> Result<(), Failure> {
    let _ = shop.is_open.subscribe().wait_for(|is_open| *is_open).await;
    tokio::time::sleep(WORK).await;
    let number = shop.paid.fetch_add(1, Ordering::SeqCst);
    if shop.refills {
        let id = format!("refill-{number}");
        shop.queue.send(b"{}".to_vec(), properties(&id)).await.unwrap();
    }
    Ok(())
}

async fn release_seat(State(shop): State<Arc<Shop>>) -> Result<(), Failure> {
    shop.seen.lock().unwrap().push(shop.paid.load(Ordering::SeqCst));
    Ok(())
}

fn service(store: Store, shop: &Arc<Shop>, payments: Consumer<RabbitMqQueue>, jobs: &str) -> Service<Store> {
    let jobs = Jobs::builder(store.clone(), jobs).build().unwrap();
    Service::builder(store).consume(payments, handler(pay).with_state(Arc::clone(shop))).consume(
        Consumer::jobs(&jobs).follows("payments"),
        handler(release_seat).with_state(Arc::clone(shop)),
    )
}

async fn publish(queue: &Queue, numbers: Range<usize>) {
    for number in numbers {
        queue.send(b"{}".to_vec(), properties(&number.to_string())).await.unwrap();
    }
}

async fn enqueue(store: &Store, id: &str) {
    let timers = Jobs::builder(store.clone(), "timers").build().unwrap();
    timers.enqueue(Job::new(id, "1")).await.unwrap();
}

async fn embedded_store() -> (Store, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let config = SledConfig::new(folder.path().join("sled")).unwrap();
    let store: Store = Arc::new(SledStore::open(config).await.unwrap());
    (store, folder)
}

#[tokio::test]
async fn job_on_a_standby_waits_for_the_backlog_of_the_reader() {
    let Some(queue) = Queue::for_test("followed", Queues::quorum()).await.unwrap() else { return };
    let Some(database) = Database::start().await else { return };
    publish(&queue, 0..BACKLOG).await;
    let shop = Shop::new(queue, false);
    let start = |jobs: &'static str| {
        let shop = Arc::clone(&shop);
        Replica::start(Some(&database), move |store| service(store, &shop, shop.payments(), jobs))
    };
    // The reader runs another job queue, so that only the standby can take the jobs.
    let reader = start("reminders").await;
    reader.until_logged(&["consuming the queue"]).await;
    let standby = start("timers").await;
    standby.until_logged(&["stands by"]).await;

    let store = database.store().await;
    enqueue(&store, "behind the backlog").await;
    shop.is_open.send_replace(true);
    assert_eq!(shop.seen_by_job(0).await, BACKLOG);

    // The standby takes over, and no longer needs another replica's response.
    reader.stop().await;
    publish(&shop.queue, BACKLOG..BACKLOG + 10).await;
    enqueue(&store, "after the takeover").await;
    assert_eq!(shop.seen_by_job(1).await, BACKLOG + 10);
    standby.stop().await;
    shop.queue.delete().await.unwrap();
}

#[tokio::test]
async fn job_waits_only_for_the_earlier_messages_of_a_queue_that_never_empties() {
    let run = async |kind: Queues| {
        let Some(queue) = Queue::for_test("followed", kind).await.unwrap() else { return };
        publish(&queue, 0..BACKLOG).await;
        let shop = Shop::new(queue, true);
        let (store, _folder) = embedded_store().await;
        enqueue(&store, "timer").await;
        shop.is_open.send_replace(true);
        let running = Running::start(service(store, &shop, shop.payments(), "timers"));
        assert!(shop.seen_by_job(0).await >= BACKLOG);
        assert!(shop.queue.count(&shop.queue.name).await.unwrap() > 0);
        running.stop().await.unwrap();
        shop.queue.delete().await.unwrap();
    };
    futures_util::future::join_all(KINDS.map(|kind| Box::pin(run(kind())))).await;
}

#[tokio::test]
async fn priority_queue_cannot_be_followed() {
    let Some(queue) = Queue::for_test("followed", Queues::classic()).await.unwrap() else { return };
    let mut arguments = FieldTable::default();
    arguments.insert("x-max-priority".into(), AMQPValue::LongInt(5));
    queue.delete().await.unwrap();
    declare(&queue.address, &queue.name, arguments.clone()).await.unwrap();
    let shop = Shop::new(queue, false);
    let (store, _folder) = embedded_store().await;

    let declaring = shop.payments().declare_queue_with(QueueDeclareOptions::durable(), arguments);
    let error = refusal(service(store, &shop, declaring, "timers")).await;
    assert!(error.contains("priority queue"), "{error}");

    // Only the broker knows the arguments of a queue that the consumer does not declare.
    let (store, _other_folder) = embedded_store().await;
    enqueue(&store, "timer").await;
    let (handle, running) = service(store, &shop, shop.payments(), "timers").start().await.unwrap();
    let names_cause = || handle.health().reasons.iter().any(|reason| reason.contains("priority queue"));
    running.run_until(until("the health issue", names_cause)).await.unwrap();
    assert!(shop.seen.lock().unwrap().is_empty());
    shop.queue.delete().await.unwrap();
}
