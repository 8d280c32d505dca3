//! Checks on a real broker that skipped tombstones pass through batches, and that a deletion which compaction has
//! removed becomes a dead letter.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::format::Debezium;
use einmal::operator::{Filter, Operator};
use einmal::{Answers, Context, Failure, MemoryStore, Policy, Reply, Tombstones};
use einmal_kafka::KafkaWorker;
use einmal_tests::kafka::{CustomRecord, Topic, WAIT_TIMEOUT, until};
use einmal_tests::kafka_worker::{Running, Runs};
use rdkafka::Message;
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer, ThreadedProducer};

const DELETIONS: usize = 40;
/// The deletion that fails until it is fixed.
const FAILING: usize = 15;

/// Produces a record for each ID, and a tombstone behind each record.
fn produce_deletions(topic: &Topic, ids: &[String]) {
    let records = ids.iter().flat_map(|id| {
        let key = Some(id.as_bytes());
        let tombstone = || CustomRecord { partition: 0, id: None, key, payload: None, headers: Vec::new() };
        [CustomRecord { id: Some(id.as_ref()), payload: Some(b"deleted"), ..tombstone() }, tombstone()]
    });
    topic.send(&records.collect::<Vec<_>>()).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletions_share_calls_and_no_tombstone_commits_past_a_failing_record() {
    let test = "deletions_share_calls_and_no_tombstone_commits_past_a_failing_record";
    for by_key in [false, true] {
        let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
        let ids: Vec<_> = (0..DELETIONS).map(|number| number.to_string()).collect();
        produce_deletions(&topic, &ids);
        let calls = Arc::new(Mutex::new(Vec::<Vec<usize>>::new()));
        let is_fixed = Arc::new(AtomicBool::new(false));
        let handler = {
            let calls = Arc::clone(&calls);
            let is_fixed = Arc::clone(&is_fixed);
            move |batch: Vec<Context>| {
                let numbers: Vec<usize> =
                    batch.iter().map(|context| context.key().id().as_str().parse().unwrap()).collect();
                let mut results = Answers::new();
                for number in &numbers {
                    if *number == FAILING && !is_fixed.load(Ordering::SeqCst) {
                        results.push(Err(Failure::retry_after(Duration::from_millis(100))));
                        break;
                    }
                    results.push(Ok(Reply::none()));
                }
                calls.lock().unwrap().push(numbers);
                std::future::ready(Ok::<_, Failure>(results))
            }
        };
        let policy = Policy::builder().batch(20, Duration::from_millis(100)).max_attempts(1000);
        // With durable retries, the failing record would move into the store, and its offset would be committed.
        let builder = KafkaWorker::builder(topic.config(topic.member()).build().unwrap())
            .policy(policy.build().unwrap())
            .tombstones(Tombstones::PassOver)
            .durable_retries(None)
            .dead_letters(None);
        let builder = if by_key { builder.order_by_key() } else { builder };
        let running = Running::start(builder.build_batch(MemoryStore::default(), handler).unwrap());

        running.until_committed(&topic, &[2 * FAILING]).await.unwrap();
        let tries = || calls.lock().unwrap().iter().filter(|call| call.contains(&FAILING)).count();
        let enough = tries() + 10;
        let stays_committed = running.until("further tries of the failing record", || {
            assert_eq!(topic.committed()?, [2 * FAILING], "by key: {by_key}");
            Ok(tries() >= enough)
        });
        stays_committed.await.unwrap();

        is_fixed.store(true, Ordering::SeqCst);
        running.until_committed(&topic, &[2 * DELETIONS]).await.unwrap();
        let summary = running.stop().await.unwrap();
        assert_eq!([summary.ran_ok, summary.passed], [DELETIONS as u64; 2], "{summary:?}");
        let mut calls = calls.lock().unwrap();
        calls.retain(|call| *call != [FAILING]);
        assert!(calls.len() <= DELETIONS / 4, "by key: {by_key}, {calls:?}");
    }
}

/// Returns Debezium's event for the operation `op`.
fn change(op: &str, lsn: usize) -> String {
    let source = serde_json::json!({
        "connector": "postgresql", "name": "shop", "db": "shop", "schema": "public", "table": "orders", "lsn": lsn
    });
    serde_json::json!({ "op": op, "source": source }).to_string()
}

fn produce_change(topic: &Topic, key: &str, value: Option<&str>) {
    let key = Some(key.as_bytes());
    let payload = value.map(str::as_bytes);
    topic.send(&[CustomRecord { partition: 0, id: None, key, payload, headers: Vec::new() }]).unwrap();
}

fn start_mirror(topic: &Topic, store: &MemoryStore) -> Running {
    let builder = KafkaWorker::builder(topic.config(topic.member()).build().unwrap());
    let builder = builder.format(Debezium).order_by_key().dead_letters(None).store_dead_letters();
    Running::start(builder.build(store.clone(), Runs::default().counter()).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compacted_deletion_is_dead_lettered_and_holds_no_key() {
    let test = "compacted_deletion_is_dead_lettered_and_holds_no_key";
    let settings =
        [("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0.01"), ("segment.ms", "200")];
    let Some(topic) = Topic::for_test(test, 1, &settings).await.unwrap() else { return };
    let store = MemoryStore::default();
    produce_change(&topic, "a", Some(&change("c", 0)));
    let running = start_mirror(&topic, &store);
    running.until_committed(&topic, &[1]).await.unwrap();
    running.stop().await.unwrap();

    // One gap is at the start of the next assignment, and one is between two of its records.
    for key in ["a", "b"] {
        produce_change(&topic, key, Some(&change("d", 1)));
        produce_change(&topic, key, None);
    }
    let mut end = 5;
    until("the compaction", || {
        // Only a new record rolls the segment.
        produce_change(&topic, &end.to_string(), Some(&change("c", end)));
        end += 1;
        let offsets: Vec<_> = topic.read(&topic.name)?.iter().map(Message::offset).collect();
        Ok(offsets.starts_with(&[2, 4]))
    })
    .await
    .unwrap();
    let running = start_mirror(&topic, &store);
    running.until_committed(&topic, &[end]).await.unwrap();
    produce_change(&topic, "a", Some(&change("c", end)));
    running.until_committed(&topic, &[end + 1]).await.unwrap();
    assert_eq!(running.stop().await.unwrap().ran_ok, end as u64 - 4);

    let dead = Operator::new(store).dead_letters(&Filter::default(), 9).await.unwrap();
    assert_eq!(Vec::from_iter(dead.iter().map(|dead| &*dead.reason)), ["tombstone"; 2]);
    assert!(dead.iter().all(|dead| dead.error.as_ref().unwrap().contains("compaction")), "{dead:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_marker_between_a_deletion_and_its_tombstone_causes_no_dead_letter() {
    let test = "transaction_marker_between_a_deletion_and_its_tombstone_causes_no_dead_letter";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let producer: ThreadedProducer<DefaultProducerContext> =
        topic.client().set("transactional.id", &topic.name).create().unwrap();
    producer.init_transactions(WAIT_TIMEOUT).unwrap();
    for value in [Some(change("d", 1)), None] {
        producer.begin_transaction().unwrap();
        let mut record = BaseRecord::<str, str>::to(&topic.name).key("a");
        record.payload = value.as_deref();
        producer.send(record).map_err(|(error, _)| error).unwrap();
        producer.commit_transaction(WAIT_TIMEOUT).unwrap();
    }
    let running = start_mirror(&topic, &MemoryStore::default());
    running.until_committed(&topic, &[3]).await.unwrap();
    let summary = running.stop().await.unwrap();
    assert_eq!([summary.ran_ok, summary.passed], [1, 1], "{summary:?}");
}
