//! Checks on a real broker that skipped tombstones pass through batches.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::{Answers, Context, Failure, MemoryStore, Policy, Reply, Tombstones};
use einmal_kafka::KafkaWorker;
use einmal_tests::kafka::{CustomRecord, Topic};
use einmal_tests::kafka_worker::Running;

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
