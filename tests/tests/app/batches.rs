//! The limits on messages in flight follow `batch`, and a limit that keeps batches from filling is reported.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::worker::Limits;
use einmal::{IdSource, Identify, MemoryStore, SledTx};
use einmal_app::amqp::Queues;
use einmal_app::postgres::{PostgresConfig, PostgresStore, PostgresTx};
use einmal_app::{
    Bytes, Consumer, InboxMode, Job, Jobs, Kafka, Message, Policy, RabbitMq, Sender, Service, Source, State,
    handler, store,
};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::{Service as Server, address_or_skip, short_or_long};
use einmal_test_support::logs::Logs;
use einmal_tests::amqp::Queue;
use einmal_tests::kafka::Topic;
use tracing::Level;

use crate::brokers::unique_name;
use crate::common::{Collect, Running, TIMEOUT, jobs_with, until};

/// This exceeds the default of `limits.deliveries`.
pub(crate) const SIZE: usize = 1100;

type Sizes = Arc<Mutex<Vec<usize>>>;

async fn note(batch: Vec<Bytes>, State(sizes): State<Sizes>) {
    sizes.lock().unwrap().push(batch.len());
}

/// A batch that does not fill lingers until the test has timed out.
pub(crate) fn policy(size: usize) -> Policy {
    Policy::builder().batch(size, TIMEOUT).build().unwrap()
}

/// Consumes `count` messages, and returns the sizes of their batches.
pub(crate) async fn sizes<K: Source>(store: MemoryStore, consumer: Consumer<K>, count: usize) -> Vec<usize> {
    let sizes = Sizes::default();
    let running =
        Running::start(Service::builder(store).consume(consumer, handler(note).with_state(sizes.clone())));
    until("all batches", || sizes.lock().unwrap().iter().sum::<usize>() >= count).await;
    running.stop().await.unwrap();
    sizes.lock().unwrap().clone()
}

/// Captures the warnings of this thread, which runs all tasks of a test.
fn capture() -> (Logs, tracing::dispatcher::DefaultGuard) {
    let logs = Logs::default();
    let guard = tracing::dispatcher::set_default(&logs.subscriber(Level::WARN));
    (logs, guard)
}

#[tokio::test]
async fn each_kafka_partition_fills_its_batch() {
    let (size, partitions) = short_or_long((SIZE, 4), (5000, 12));
    let Some(topic) = Topic::for_test("batches", partitions, &[]).await.unwrap() else { return };
    topic.produce(0..size * partitions).unwrap();
    let consumer = || {
        let consumer = Kafka::new(&topic.brokers).subscribe(&topic.name, &unique_name());
        consumer.policy(policy(size)).identify(Identify::new([IdSource::Position]))
    };
    for consumer in [consumer(), consumer().order_by_key()] {
        assert_eq!(sizes(MemoryStore::default(), consumer, size * partitions).await, vec![size; partitions]);
    }
}

#[tokio::test]
async fn prefetch_follows_the_batch_size_unless_it_is_set() {
    let Some(queue) = Queue::for_test("batches", Queues::quorum()).await.unwrap() else { return };
    let (size, (logs, _guard)) = (short_or_long(SIZE, 5000), capture());
    let consumer = || RabbitMq::new(&queue.address).queue(&queue.name).id_header("number").declare();
    queue.publish(0..size).await.unwrap();
    assert_eq!(sizes(MemoryStore::default(), consumer().policy(policy(size)), size).await, [size]);
    assert_eq!(logs.count(&["can't reach"]), 0);

    queue.publish(0..300).await.unwrap();
    let brief = Policy::builder().batch(300, Duration::from_millis(200)).build().unwrap();
    let capped = sizes(MemoryStore::default(), consumer().prefetch(256).policy(brief), 300).await;
    assert!(capped.iter().all(|size| *size <= 256), "{capped:?}");
    assert_eq!(logs.count(&["can't reach 300 messages, because `prefetch` is 256"]), 1);
}

#[tokio::test]
async fn order_by_header_warns_unless_its_keys_share_batches() {
    let Some(queue) = Queue::for_test("batches", Queues::quorum()).await.unwrap() else { return };
    let (logs, _guard) = capture();
    let consumer = || {
        let consumer = RabbitMq::new(&queue.address).queue(&queue.name).id_header("number").declare();
        consumer.order_by_header("number")
    };
    queue.publish(0..5).await.unwrap();
    assert_eq!(sizes(MemoryStore::default(), consumer().order_by_key().policy(policy(5)), 5).await, [5]);
    assert_eq!(logs.count(&["only one key"]), 0);

    queue.publish(0..5).await.unwrap();
    let brief = Policy::builder().batch(5, Duration::from_millis(10)).build().unwrap();
    assert_eq!(sizes(MemoryStore::default(), consumer().policy(brief), 5).await, [1; 5]);
    assert_eq!(logs.count(&["only one key"]), 1);
}

/// The batch is larger than the 1,000 keys that the store sends in one statement.
#[tokio::test]
async fn large_batch_commits_its_rows_and_sends_in_one_postgres_transaction() {
    async fn write(batch: Vec<Sender>, State(sql): State<String>, tx: &mut PostgresTx) -> anyhow::Result<()> {
        for out in &batch {
            out.send(Message::to("out").payload("1"))?;
        }
        tx.execute(&sql, &[&i64::try_from(batch.len())?]).await?;
        Ok(())
    }
    let Some(url) = address_or_skip(Server::Postgres, "batches") else { return };
    let (pool, size) = (sqlx::PgPool::connect(&url).await.unwrap(), short_or_long(SIZE, 5000));
    for mode in [InboxMode::SingleWrite, InboxMode::ClaimFirst] {
        let Some(queue) = Queue::for_test("inbox", Queues::classic()).await.unwrap() else { return };
        queue.publish(0..size).await.unwrap();
        let (schema, sent) = (unique_name().replace('-', "_"), Collect::default());
        let config = PostgresConfig::builder(&url).schema(&schema).build().unwrap();
        let store = PostgresStore::migrate_and_connect(config).await.unwrap();
        sqlx::raw_sql(&format!("CREATE TABLE {schema}.sizes (size int8)")).execute(&pool).await.unwrap();
        let write = handler(write).with_state(format!("INSERT INTO {schema}.sizes VALUES ($1)"));
        let consumer = RabbitMq::new(&queue.address)
            .queue(&queue.name)
            .id_header("number")
            .inbox_mode(mode)
            .policy(policy(size));
        let running =
            Running::start(Service::builder(store).consume(consumer, write).destination("out", sent.clone()));
        until("all sends", || sent.messages().len() >= size).await;
        running.stop().await.unwrap();
        let sizes: Vec<i64> =
            sqlx::query_scalar(&format!("TABLE {schema}.sizes")).fetch_all(&pool).await.unwrap();
        assert_eq!(sizes, [i64::try_from(size).unwrap()], "{mode:?}");
        sqlx::raw_sql(&drop_schema_sql(&schema)).execute(&pool).await.unwrap();
    }
}

#[tokio::test]
async fn jobs_fill_their_batch_or_the_limit_is_reported() {
    let (default, brief) =
        (Limits::default(), Policy::builder().batch(SIZE, Duration::ZERO).build().unwrap());
    for (limits, policy, expected, warning) in [
        (default, policy(SIZE), &[SIZE][..], None),
        (Limits { deliveries: 1, ..default }, brief, &[1, 1], Some("`limits.deliveries` is 1")),
        (Limits { bytes: 1, ..default }, brief, &[1, 1], Some("`limits.bytes`")),
    ] {
        let (store, (logs, _guard)) = (MemoryStore::default(), capture());
        let (jobs, count) = (jobs_with(&store, &[]).await, expected.iter().sum::<usize>());
        jobs.enqueue_all((0..count).map(|id| Job::new(id.to_string(), "{}"))).await.unwrap();
        assert_eq!(sizes(store, Consumer::jobs(&jobs).limits(limits).policy(policy), count).await, expected);
        let warnings = logs.count(&["can't reach 1100", warning.unwrap_or_default()]);
        assert_eq!(warnings, usize::from(warning.is_some()), "{}", logs.text());
    }
}

/// MQTT messages run as such jobs.
#[tokio::test]
async fn ordered_jobs_do_not_linger_for_a_batch_that_cannot_grow() {
    let (store, (logs, _guard)) = (MemoryStore::default(), capture());
    let jobs = jobs_with(&store, &[]).await;
    jobs.enqueue_all((0..2100).map(|id| Job::new(id.to_string(), "").ordering_key("meter"))).await.unwrap();
    // Lingering for each of these batches would outlast the test's timeout.
    let policy = Policy::builder().batch(SIZE, Duration::from_secs(1)).build().unwrap();
    assert_eq!(sizes(store, Consumer::jobs(&jobs).policy(policy), 2100).await.iter().max(), Some(&32));
    assert_eq!(logs.count(&["can't reach 1100", "32 for each key"]), 1);
}

#[tokio::test]
async fn limit_that_is_set_and_an_embedded_transaction_cap_a_batch_and_warn() {
    async fn write(_: Vec<Bytes>, _: &mut SledTx) {}
    let consumer = |jobs: Jobs| Consumer::jobs(&jobs).policy(policy(SIZE));
    let (memory, (logs, _guard)) = (MemoryStore::default(), capture());
    let (jobs, note) = (jobs_with(&memory, &[]).await, handler(note).with_state(Sizes::default()));
    let limited = consumer(jobs).limits(einmal::worker::Limits { deliveries: 1000, ..Default::default() });
    Service::builder(memory).consume(limited, note).run_until(async {}).await.unwrap();
    assert_eq!(logs.count(&["`limits.deliveries` is 1000: raise"]), 1);

    let folder = tempfile::tempdir().unwrap();
    let sled = store::sled(&folder).await.unwrap();
    let jobs = jobs_with(&sled, &[]).await;
    Service::builder(sled).consume(consumer(jobs), handler(write)).run_until(async {}).await.unwrap();
    assert_eq!(logs.count(&["`limits.deliveries` is 1024: lower `batch`"]), 1);
}
