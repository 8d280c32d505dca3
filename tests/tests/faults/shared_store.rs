//! Tests of worker processes that share a PostgreSQL store and consume from a real Kafka or RabbitMQ broker.
//!
//! The workers are killed with messages in flight, suspended until their leases expire, or run with skewed clocks.

use std::collections::HashSet;
use std::path::Path;
use std::process::Child;
use std::time::Duration;

use einmal_amqp::Queues;
use einmal_services::skip;
use einmal_tests::amqp::Queue;
use einmal_tests::kafka::Topic;
use einmal_tests::log_broker::id_of;
use einmal_tests::running::{POLL_INTERVAL, until};
use einmal_tests::shared_store::{FAKETIME, SharedStoreWorkers};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

const PROGRAM: &str = env!("CARGO_BIN_EXE_shared-worker");
const MESSAGES: usize = 10_000;
/// The minimum number of waiting messages, so that a kill has work to interrupt.
const BACKLOG: usize = 100;

fn ids(messages: usize) -> HashSet<String> {
    (0..messages).map(id_of).collect()
}

/// Returns a worker's static member name. The names change after every fifth kill, so that the partitions of the
/// killed member move only when its session expires.
fn member_name(kills: usize, worker: usize) -> String {
    format!("worker-{worker}-{}", kills / 5)
}

/// Kills and restarts three workers in turn, and checks the effects. `publish_range` publishes more messages.
async fn check_random_kills(
    mut shared: SharedStoreWorkers,
    publish_range: impl AsyncFn(std::ops::Range<usize>),
) {
    let mut workers: Vec<Child> =
        (0..3).map(|n| shared.spawn(Some(&member_name(0, n)), 0).unwrap()).collect();
    let (mut random, mut kills, mut sent, mut interrupted) = (StdRng::seed_from_u64(6), 0, 0, 0);
    let mut published_ids = HashSet::new();
    for turn in 0.. {
        if kills == einmal_services::short_or_long(4, 10) {
            break;
        }
        let worker = &mut workers[turn % 3];
        // The other workers would drain the backlog before a restarted worker gets any of it, so keep refilling it.
        let before = shared.starts(worker).await.unwrap();
        while shared.starts(worker).await.unwrap() <= before {
            if shared.done().await.unwrap() + BACKLOG >= published_ids.len() {
                publish_range(sent..sent + BACKLOG).await;
                published_ids.extend((sent..sent + BACKLOG).map(id_of));
                sent += BACKLOG;
            } else {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        tokio::time::sleep(Duration::from_millis(random.random_range(0..60))).await;
        let interrupted_now = shared.kill(worker).await.unwrap();
        interrupted += interrupted_now;
        kills += usize::from(interrupted_now > 0);
        *worker = shared.spawn(Some(&member_name(kills, turn % 3)), 0).unwrap();
    }
    let all = MESSAGES.max(sent);
    publish_range(sent..all).await;
    let ids = ids(all);
    shared.until_done(ids.len()).await.unwrap();
    let duplicated = shared.end(workers, &ids).await.unwrap();
    println!(
        "{all} messages, {kills} kills with work in flight interrupted {interrupted} handlers; {duplicated} effects were repeated"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_kafka_workers_with_a_shared_store_lose_and_duplicate_nothing() {
    let test = "killed_kafka_workers_with_a_shared_store_lose_and_duplicate_nothing";
    for effect in ["inbox", "dedup"] {
        let Some(topic) = Topic::for_test(test, 6, &[]).await.unwrap() else { return };
        let source = format!("{}/{}", topic.brokers, topic.name);
        let Some(shared) = SharedStoreWorkers::new(test, PROGRAM, source, effect).await.unwrap() else {
            return;
        };
        check_random_kills(shared, async |numbers| topic.produce(numbers).unwrap()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_rabbitmq_workers_with_a_shared_store_lose_and_duplicate_nothing() {
    let test = "killed_rabbitmq_workers_with_a_shared_store_lose_and_duplicate_nothing";
    for (kind, effect) in [(Queues::quorum(), "inbox"), (Queues::classic(), "dedup")] {
        let Some(queue) = Queue::for_test(test, kind).await.unwrap() else { return };
        let Some(shared) = SharedStoreWorkers::new(test, PROGRAM, queue.source(), effect).await.unwrap()
        else {
            return;
        };
        check_random_kills(shared, async |numbers| queue.publish(numbers).await.unwrap()).await;
        queue.until_empty().await.unwrap();
    }
}

/// When the worker resumes, another worker owns its partitions and claims, and the store refuses its transactions.
#[tokio::test(flavor = "multi_thread")]
async fn worker_suspended_for_longer_than_its_lease_commits_nothing() {
    const MESSAGES: usize = 2_000;
    let test = "worker_suspended_for_longer_than_its_lease_commits_nothing";
    let Some(topic) = Topic::for_test(test, 6, &[]).await.unwrap() else { return };
    let source = format!("{}/{}", topic.brokers, topic.name);
    let Some(shared) = SharedStoreWorkers::new(test, PROGRAM, source, "inbox").await.unwrap() else { return };
    topic.produce(0..MESSAGES).unwrap();
    let suspend = async {
        let worker = shared.spawn(None, 0).unwrap();
        shared.until_starts(&worker, 0).await.unwrap();
        kill_process(Pid::from_child(&worker), Signal::STOP).unwrap();
        // On a busy machine, some threads run on after the signal was sent, and could finish their handlers.
        waitpid(Some(Pid::from_child(&worker)), WaitOptions::UNTRACED).unwrap();
        worker
    };
    let stopped = shared.with_effects_blocked(suspend).await.unwrap();
    let pid = Pid::from_child(&stopped);
    let other = shared.spawn(None, 0).unwrap();
    let ids = ids(MESSAGES);
    shared.until_done(ids.len()).await.unwrap();
    let taken_over = shared.taken_over(&stopped).await.unwrap();
    assert!(taken_over > 0, "the suspended worker had no message in flight");
    kill_process(pid, Signal::CONT).unwrap();
    until("the commit of everything", || Ok(topic.committed()?.iter().sum::<usize>() == MESSAGES))
        .await
        .unwrap();
    shared.end(vec![stopped, other], &ids).await.unwrap();
    println!("{taken_over} handlers lost their claims");
}

/// Only the PostgreSQL server's clock decides when a lease expires.
#[tokio::test(flavor = "multi_thread")]
async fn clock_skew_of_minutes_causes_no_early_takeover() {
    const MESSAGES: usize = 3_000;
    let test = "clock_skew_of_minutes_causes_no_early_takeover";
    if !Path::new(FAKETIME).exists() {
        return skip(test, "faketime", ": install it");
    }
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    // With effects outside the store's transaction, an early takeover shows up as a repeated effect.
    let Some(mut shared) = SharedStoreWorkers::new(test, PROGRAM, queue.source(), "dedup").await.unwrap()
    else {
        return;
    };
    let mut workers: Vec<Child> =
        [0, 300, -300].iter().map(|ahead| shared.spawn(None, *ahead).unwrap()).collect();
    queue.publish(0..MESSAGES).await.unwrap();
    for worker in &workers {
        shared.until_starts(worker, 0).await.unwrap();
    }
    let mut killed = workers.remove(0);
    shared.kill(&mut killed).await.unwrap();
    let ids = ids(MESSAGES);
    shared.until_done(ids.len()).await.unwrap();
    queue.until_empty().await.unwrap();
    shared.end(workers, &ids).await.unwrap();
}
