//! Tests ordered lanes on a real Kafka broker: which order holds, and which messages can block others.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::claim::{ClaimAnswer, ClaimRequest, Token};
use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Context, DedupKey, DedupStoreExt, Failure, MemoryStore, MessageId, Policy, Scope};
use einmal_kafka::KafkaWorker;
use einmal_testkit::FaultyStore;
use einmal_tests::kafka::{CustomRecord, Topic};
use einmal_tests::kafka_worker::{Running, Runs};
use tokio_util::sync::CancellationToken;

use crate::support::sleeping;

fn config(lanes: Lanes) -> WorkerConfig {
    WorkerConfig { lanes, ..WorkerConfig::default() }
}

/// Each of two partitions starts with a duplicate of a message that comes later in the other partition.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lanes_with_duplicates_of_each_others_messages_do_not_deadlock() {
    const PAIRS: usize = 500;
    let test = "lanes_with_duplicates_of_each_others_messages_do_not_deadlock";
    let Some(topic) = Topic::for_test(test, 2, &[]).await.unwrap() else { return };
    let names: Vec<_> = (0..PAIRS).map(|n| (format!("x{n}"), format!("y{n}"))).collect();
    let record = |partition, id| CustomRecord { partition, id: Some(id), ..CustomRecord::default() };
    let messages: Vec<_> =
        names.iter().flat_map(|(x, y)| [record(0, y), record(1, x), record(0, x), record(1, y)]).collect();
    topic.send(&messages).unwrap();
    let runs = Runs::default();
    let handler = sleeping(Duration::from_millis(2), &runs);
    let worker = KafkaWorker::builder(topic.config(topic.member()).build().unwrap())
        .worker(config(Lanes::Partition))
        .dead_letters(None)
        .build(MemoryStore::default(), handler);
    let running = Running::start(worker.unwrap());
    running.until_committed(&topic, &[2 * PAIRS; 2]).await.unwrap();
    let summary = running.stop().await.unwrap();
    assert_eq!(runs.once().unwrap().len(), 2 * PAIRS);
    let n = 2 * PAIRS as u64;
    assert_eq!((summary.ran_ok, summary.duplicate, summary.unsettled), (n, n, 0), "{summary:?}");
}

/// The outcome of "pending" can't be stored until another process has taken over its claim. By then, the later
/// messages of the lane have already run.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lane_is_replayed_in_order_when_an_outcome_is_not_stored() {
    let test = "lane_is_replayed_in_order_when_an_outcome_is_not_stored";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let record =
        |id, payload| CustomRecord { id: Some(id), payload: Some(payload), ..CustomRecord::default() };
    topic.send(&[record("1", b"pending"), record("2", b"paid"), record("3", b"shipped")]).unwrap();
    let store = FaultyStore::new(MemoryStore::default());
    let (faults, other_process) = (store.faults(), store.clone());
    let (states, proceed) = (Arc::new(Mutex::new(Vec::new())), CancellationToken::new());
    let handler = {
        let (states, proceed) = (Arc::clone(&states), proceed.clone());
        move |context: Context| {
            let (states, faults, proceed) = (Arc::clone(&states), faults.clone(), proceed.clone());
            async move {
                let state = String::from_utf8(context.payload().to_vec()).unwrap();
                states.lock().unwrap().push(state.clone());
                if state == "pending" {
                    proceed.cancelled().await;
                    // Fail the store's writes only on the first run.
                    faults.settles_down(states.lock().unwrap().len() == 1);
                }
                Ok::<(), Failure>(())
            }
        }
    };
    let policy = Policy::builder().lease(Duration::from_secs(1)).build().unwrap();
    let worker = KafkaWorker::builder(topic.config(topic.member()).build().unwrap())
        .worker(config(Lanes::Partition))
        .policy(policy)
        .dead_letters(None)
        .build(store, handler);
    let running = Running::start(worker.unwrap());
    running.until("all three messages", || Ok(running.worker().summary().received == 3)).await.unwrap();
    proceed.cancel();
    running.until("all runs", || Ok(states.lock().unwrap().len() == 3)).await.unwrap();
    let request = ClaimRequest {
        key: DedupKey::new(Scope::new(topic.name.as_str()).unwrap(), MessageId::new("1").unwrap()),
        token: Token::random(),
        fingerprint: None,
        rules: policy.rules(),
        started: false,
        group: None,
    };
    let taken_over = loop {
        match other_process.inner().claim(request.clone()).await.unwrap() {
            ClaimAnswer::Acquired(claim) => break claim,
            ClaimAnswer::InProgress { retry_after } => tokio::time::sleep(retry_after).await,
            response => panic!("{response:?}"),
        }
    };
    other_process.inner().release(&taken_over, Duration::ZERO).await.unwrap();
    other_process.faults().settles_down(false);
    running.until_committed(&topic, &[3]).await.unwrap();
    running.stop().await.unwrap();
    let states = states.lock().unwrap().clone();
    assert_eq!(states, ["pending", "paid", "shipped"].repeat(2), "{states:?}");
}

/// One key is stuck, while the other keys of its partition must make progress.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_key_blocks_no_other_key_and_messages_in_flight_stay_bounded() {
    const MESSAGES: usize = 20_000;
    const SPAN: usize = 30_000;
    let test = "slow_key_blocks_no_other_key_and_messages_in_flight_stay_bounded";
    for lanes in [Lanes::Key, Lanes::None] {
        let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
        // The first 20 messages share the slow key. Each later message has its ID as its key.
        let slow: Vec<_> = (0..20).map(|n| format!("slow-{n}")).collect();
        let record = |id| CustomRecord { id: Some(id), key: Some(b"slow"), ..CustomRecord::default() };
        topic.send(&slow.iter().map(|id| record(id)).collect::<Vec<_>>()).unwrap();
        topic.produce(0..MESSAGES).unwrap();
        let (release, runs) = (CancellationToken::new(), Runs::default());
        let handler = {
            let (release, runs) = (release.clone(), runs.clone());
            move |context: Context| {
                let (release, id) = (release.clone(), context.key().id().as_str().to_owned());
                runs.note(&id);
                async move {
                    if id.starts_with("slow") {
                        release.cancelled().await;
                    }
                    Ok::<(), Failure>(())
                }
            }
        };
        let consumer_config = topic.config(topic.member()).max_span(SPAN).build().unwrap();
        let worker = KafkaWorker::builder(consumer_config)
            .worker(config(lanes))
            .dead_letters(None)
            .build(MemoryStore::default(), handler);
        let running = Running::start(worker.unwrap());
        let worker = running.worker();
        let others = || {
            let summary = worker.summary();
            // 1,024 is the worker's default limit of deliveries in memory. Those behind the slow head are offloaded.
            let offloaded = if lanes == Lanes::Key { 19 } else { 0 };
            assert!(summary.in_flight <= 1_024 + offloaded, "{summary:?}");
            Ok(summary.ran_ok + summary.duplicate == MESSAGES as u64)
        };
        running.until("all other messages to finish", others).await.unwrap();
        assert_eq!(topic.committed().unwrap(), [0]);
        if lanes == Lanes::Key {
            assert_eq!(runs.count("slow-1"), 0, "a message overtook the first one of its key");
        }
        release.cancel();
        running.until_committed(&topic, &[MESSAGES + 20]).await.unwrap();
        running.stop().await.unwrap();
        runs.once().unwrap();
    }
}
