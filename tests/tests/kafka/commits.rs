//! Checks on a real broker that offsets are committed only after outcomes are stored, through store outages, kills,
//! failed commits and rebalances.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Context, Failure, IdSource, Identify, MemoryStore};
use einmal_kafka::KafkaWorker;
use einmal_services::{Service, address_or_skip, skip};
use einmal_testkit::FaultyStore;
use einmal_tests::kafka::Topic;
use einmal_tests::kafka_broker::{DedicatedBroker, NO_DEDICATED_BROKER};
use einmal_tests::kafka_worker::{Running, Runs};
use einmal_tests::kill_test::{KillTest, wait_until};
use einmal_tests::log_broker::id_of;
use tokio::sync::RwLock;

use crate::support::{run_counts, sleeping, stop_gracefully};

fn config(lanes: Lanes) -> WorkerConfig {
    WorkerConfig { lanes, ..WorkerConfig::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_commits_nothing_and_applies_backpressure_while_the_store_is_down() {
    const MESSAGES: usize = 10_000;
    let test = "worker_commits_nothing_and_applies_backpressure_while_the_store_is_down";
    let Some(topic) = Topic::for_test(test, 4, &[]).await.unwrap() else { return };
    topic.produce(0..MESSAGES).unwrap();
    let (runs, store) = (Runs::default(), FaultyStore::new(MemoryStore::default()));
    let faults = store.faults();
    // The handler is slow, so that many messages are left when the store goes down.
    let handler = sleeping(Duration::from_millis(1), &runs);
    let worker = KafkaWorker::builder(topic.config(topic.member()).build().unwrap())
        .worker(config(Lanes::Partition))
        .dead_letters(None)
        .build(store, handler)
        .unwrap();
    let running = Running::start(worker);
    let committed = || topic.committed().map(|all| all.iter().sum::<usize>());
    running.until("some commits", || Ok(committed()? > 400)).await.unwrap();

    faults.down(true);
    let health = running.worker().health();
    running.until("the worker to notice the outage", || Ok(!health.read().ready)).await.unwrap();
    // Offsets of outcomes that were stored before the outage are still being committed. Wait until the committed
    // offsets have stayed the same for 20 store calls.
    let (mut settled, mut store_calls) = (committed().unwrap(), faults.total());
    let commits_stopped = running.until("the commits to stop", || {
        if std::mem::replace(&mut settled, committed()?) != settled {
            store_calls = faults.total();
        }
        Ok(faults.total() > store_calls + 20)
    });
    commits_stopped.await.unwrap();
    let (received, store_calls) = (running.worker().summary().received, faults.total());
    running.until("further store calls", || Ok(faults.total() > store_calls + 40)).await.unwrap();
    assert_eq!(running.worker().summary().received, received, "the worker must apply backpressure");
    assert_eq!(committed().unwrap(), settled, "an offset was committed during the outage");
    assert!(settled < MESSAGES, "the store went down too late");

    faults.down(false);
    running.until_committed(&topic, &[MESSAGES / 4; 4]).await.unwrap();
    running.until("good health", || Ok(health.read().ready)).await.unwrap();
    assert_eq!(runs.once().unwrap().len(), KillTest::distinct(MESSAGES), "each ID must run once");
    let summary = running.stop().await.unwrap();
    assert_eq!((summary.ran_ok + summary.duplicate, summary.unsettled), (MESSAGES as u64, 0), "{summary:?}");
}

/// The message at offset 10 stalls, all later ones finish, and then the process is killed.
#[tokio::test]
async fn after_a_kill_only_the_stalled_message_runs_again() {
    const MESSAGES: usize = 21;
    let test = "after_a_kill_only_the_stalled_message_runs_again";
    for lanes in ["none", "key"] {
        let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
        topic.produce(0..MESSAGES).unwrap();
        let source = format!("{}/{}", topic.brokers, topic.name);
        let kill_test =
            KillTest::new(env!("CARGO_BIN_EXE_kill-worker"), source, MESSAGES, lanes, "inbox").unwrap();
        std::fs::write(kill_test.dir.stalled(), id_of(10)).unwrap();
        let mut child = kill_test.spawn(None).unwrap();
        let _stdin = child.stdin.take();
        wait_until(&mut child, "all but the stalled message to be settled", || {
            Ok(kill_test.dir.read_settled()?.len() == MESSAGES - 1 && topic.committed()? == [10])
        })
        .unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(topic.committed().unwrap(), [10], "the commit must stop at the stalled message");

        std::fs::remove_file(kill_test.dir.stalled()).unwrap();
        let mut second = kill_test.spawn(None).unwrap();
        topic.until_committed(&mut second, MESSAGES).unwrap();
        stop_gracefully(second);
        let runs = run_counts(&kill_test);
        for number in 0..MESSAGES {
            let id = id_of(number);
            assert_eq!(runs[&id], if number == 10 { 2 } else { 1 }, "{id}, {lanes}");
        }
        kill_test.all_done_once(1).unwrap();
    }
}

/// Commits get no response for a long time, later commits succeed, and then the group rebalances. librdkafka may
/// resend the old commits when it reconnects. The mock tests cover commits that the broker rejects.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_out_commit_never_overwrites_a_later_one() {
    let test = "timed_out_commit_never_overwrites_a_later_one";
    if address_or_skip(Service::Kafka, test).is_none() {
        return;
    }
    let Some(broker) = DedicatedBroker::start().await.unwrap() else {
        return skip(test, Service::Kafka, NO_DEDICATED_BROKER);
    };
    let topic = Topic::create(broker.proxy.address().to_string(), test, 2, &[]).await.unwrap();
    let gate = Arc::new(RwLock::new(()));
    let join = || {
        let mut client = topic.member();
        client.set("socket.timeout.ms", "1500");
        let config = topic.config(client).commit_failure_timeout(Duration::from_secs(1)).build().unwrap();
        let gate = Arc::clone(&gate);
        let handler = move |_: Context| {
            let gate = Arc::clone(&gate);
            async move {
                drop(gate.read().await);
                Ok::<(), Failure>(())
            }
        };
        let worker = KafkaWorker::builder(config).dead_letters(None);
        Running::start(worker.build(MemoryStore::default(), handler).unwrap())
    };
    let (mut produced, mut highest_committed) = (0, 0);
    let mut produce = |count| {
        produced += count;
        topic.produce(produced - count..produced).map(|()| produced)
    };
    let mut committed = || {
        let now = topic.committed()?.iter().sum::<usize>();
        assert!(highest_committed <= now, "the offsets went back from {highest_committed} to {now}");
        highest_committed = now;
        anyhow::Ok(now)
    };
    let first = join();
    let all = produce(100).unwrap();
    first.until("the first commit", || Ok(committed()? == all)).await.unwrap();

    // The commits for these messages go to a stalled connection.
    let closed = gate.write().await;
    produce(100).unwrap();
    first.until("work in flight", || Ok(first.worker().summary().in_flight > 0)).await.unwrap();
    broker.proxy.stall();
    drop(closed);
    let health = first.worker().health();
    let failing = || Ok(health.read().reasons.iter().any(|reason| reason.contains("could be committed")));
    first.until("the health issue for failing commits", failing).await.unwrap();
    broker.proxy.cut();
    broker.proxy.resume();
    let all = produce(100).unwrap();
    first.until("a later commit", || Ok(committed()? == all)).await.unwrap();

    let second = join();
    let has_work = second.until("the second member to get work", || {
        produce(2)?;
        committed()?;
        Ok(second.worker().summary().received > 0)
    });
    has_work.await.unwrap();
    first.stop().await.unwrap();
    committed().unwrap();
    second.stop().await.unwrap();
    committed().unwrap();
}

/// Lets a second member join and leave three times, and checks that no message runs twice. Each member has its own
/// store, so a processed message that is redelivered to the other member would run again.
async fn hand_over_partitions(test: &str, strategy: &str, [first_protocol, later_protocol]: [&str; 2]) {
    const PARTITIONS: usize = 4;
    let Some(mut topic) = Topic::for_test(test, PARTITIONS, &[]).await.unwrap() else { return };
    let (runs, active_handlers, finished) =
        (Runs::default(), Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let join = |topic: &Topic| {
        let (runs, active_handlers, finished) =
            (runs.clone(), Arc::clone(&active_handlers), Arc::clone(&finished));
        let handler = move |context: Context| {
            let (runs, active_handlers, finished) =
                (runs.clone(), Arc::clone(&active_handlers), Arc::clone(&finished));
            async move {
                runs.note(context.key().id().as_str());
                active_handlers.fetch_add(1, Ordering::SeqCst);
                tokio::time::sleep(Duration::from_millis(50)).await;
                active_handlers.fetch_sub(1, Ordering::SeqCst);
                finished.fetch_add(1, Ordering::SeqCst);
                Ok::<(), Failure>(())
            }
        };
        let mut client = topic.member();
        client.set("partition.assignment.strategy", strategy);
        let worker = KafkaWorker::builder(topic.config(client).build().unwrap())
            // Identify by position, because a duplicated header ID would run once in each store.
            .identify(Identify::new([IdSource::Position]))
            .worker(config(Lanes::Partition))
            .dead_letters(None)
            .build(MemoryStore::default(), handler)
            .unwrap();
        Running::start(worker)
    };
    if first_protocol == "consumer" {
        topic.use_consumer_protocol().await.unwrap();
    }
    let first = join(&topic);
    if later_protocol == "consumer" {
        topic.use_consumer_protocol().await.unwrap();
    }
    let mut produced = 0;
    let mut produce = |count| {
        produced += count;
        topic.produce(produced - count..produced).map(|()| produced)
    };
    produce(200).unwrap();
    first.until("work", || Ok(finished.load(Ordering::SeqCst) > 20)).await.unwrap();
    for _ in 0..3 {
        let second = join(&topic);
        let has_work = second.until("the second member to get work", || {
            // Keep producing, so that handlers are running when a partition is revoked.
            produce(4)?;
            Ok(second.worker().summary().ran_ok > 10)
        });
        has_work.await.unwrap();
        second.stop().await.unwrap();
    }
    let all = produce(PARTITIONS).unwrap();
    let all_committed = || Ok(topic.committed()?.iter().sum::<usize>() == all);
    first.until("the commit of everything", all_committed).await.unwrap();
    first.stop().await.unwrap();
    assert_eq!(runs.once().unwrap().len(), all, "{strategy}");
    assert_eq!(active_handlers.load(Ordering::SeqCst), 0, "handlers were interrupted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn eager_rebalance_commits_finished_work_before_the_handover() {
    let test = "eager_rebalance_commits_finished_work_before_the_handover";
    hand_over_partitions(test, "range", ["classic"; 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cooperative_rebalance_commits_finished_work_before_the_handover() {
    let test = "cooperative_rebalance_commits_finished_work_before_the_handover";
    hand_over_partitions(test, "cooperative-sticky", ["classic"; 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_protocol_commits_finished_work_before_the_handover() {
    let test = "consumer_protocol_commits_finished_work_before_the_handover";
    hand_over_partitions(test, "cooperative-sticky", ["consumer"; 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_with_both_protocols_commits_finished_work_before_the_handover() {
    let test = "group_with_both_protocols_commits_finished_work_before_the_handover";
    hand_over_partitions(test, "range", ["classic", "consumer"]).await;
}
