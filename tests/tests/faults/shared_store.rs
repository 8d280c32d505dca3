//! Worker processes that share a store in PostgreSQL, at a real Kafka and a real RabbitMQ: killed at random with work in
//! flight, held up past their leases, and with clocks that differ.

use std::collections::HashSet;
use std::path::Path;
use std::process::Child;
use std::time::Duration;

use einmal_amqp::Queues;
use einmal_services::skip;
use einmal_tests::amqp::Queue;
use einmal_tests::kafka::Topic;
use einmal_tests::log_broker::id_of;
use einmal_tests::running::{LOOK, until};
use einmal_tests::shared::{FAKETIME, Shared};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};

const PROGRAM: &str = env!("CARGO_BIN_EXE_shared-worker");
const MESSAGES: usize = 10_000;
/// Of each of four runs.
const KILLS: usize = 10;
/// As many wait at least, so that there is work to be cut off in.
const BACKLOG: usize = 100;

fn ids(messages: usize) -> HashSet<String> {
    (0..messages).map(id_of).collect()
}

/// The names of static members. After each fifth kill they are new: then a predecessor's partitions move when it is given
/// up.
fn name(kills: usize, worker: usize) -> String {
    format!("worker-{worker}-{}", kills / 5)
}

async fn killed(mut shared: Shared, feed: impl AsyncFn(std::ops::Range<usize>)) {
    let mut workers: Vec<Child> = (0..3).map(|n| shared.spawn(Some(&name(0, n)), 0).unwrap()).collect();
    let (mut random, mut kills, mut sent, mut interrupted) = (StdRng::seed_from_u64(6), 0, 0, 0);
    let mut fed = HashSet::new();
    for turn in 0.. {
        if kills == KILLS {
            break;
        }
        let worker = &mut workers[turn % 3];
        // The others leave nothing over for one that has just begun, so that there must always be more.
        let before = shared.starts(worker).await.unwrap();
        while shared.starts(worker).await.unwrap() <= before {
            if shared.done().await.unwrap() + BACKLOG >= fed.len() {
                feed(sent..sent + BACKLOG).await;
                fed.extend((sent..sent + BACKLOG).map(id_of));
                sent += BACKLOG;
            } else {
                tokio::time::sleep(LOOK).await;
            }
        }
        tokio::time::sleep(Duration::from_millis(random.random_range(0..60))).await;
        let interrupted_now = shared.kill(worker).await.unwrap();
        interrupted += interrupted_now;
        kills += usize::from(interrupted_now > 0);
        *worker = shared.spawn(Some(&name(kills, turn % 3)), 0).unwrap();
    }
    let all = MESSAGES.max(sent);
    feed(sent..all).await;
    let ids = ids(all);
    shared.until_done(ids.len()).await.unwrap();
    let duplicated = shared.end(workers, &ids).await.unwrap();
    println!(
        "{all} messages, {kills} kills with work in flight cut off {interrupted} handlers; {duplicated} effects came twice"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_kafka_workers_with_a_shared_store_lose_and_duplicate_nothing() {
    let test = "killed_kafka_workers_with_a_shared_store_lose_and_duplicate_nothing";
    for effect in ["inbox", "dedup"] {
        let Some(topic) = Topic::for_test(test, 6, &[]).await.unwrap() else { return };
        let source = format!("{}/{}", topic.brokers, topic.name);
        let Some(shared) = Shared::new(test, PROGRAM, source, effect).await.unwrap() else { return };
        killed(shared, async |numbers| topic.produce(numbers).unwrap()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_rabbitmq_workers_with_a_shared_store_lose_and_duplicate_nothing() {
    let test = "killed_rabbitmq_workers_with_a_shared_store_lose_and_duplicate_nothing";
    for (kind, effect) in [(Queues::quorum(), "inbox"), (Queues::classic(), "dedup")] {
        let Some(queue) = Queue::for_test(test, kind).await.unwrap() else { return };
        let Some(shared) = Shared::new(test, PROGRAM, queue.source(), effect).await.unwrap() else { return };
        killed(shared, async |numbers| queue.publish(numbers).await.unwrap()).await;
        queue.until_empty().await.unwrap();
    }
}

/// Its partitions and its leases are another's when it goes on. What it then wants to commit is refused.
#[tokio::test(flavor = "multi_thread")]
async fn worker_suspended_for_longer_than_its_lease_commits_nothing() {
    const MESSAGES: usize = 2_000;
    let test = "worker_suspended_for_longer_than_its_lease_commits_nothing";
    let Some(topic) = Topic::for_test(test, 6, &[]).await.unwrap() else { return };
    let source = format!("{}/{}", topic.brokers, topic.name);
    let Some(shared) = Shared::new(test, PROGRAM, source, "inbox").await.unwrap() else { return };
    topic.produce(0..MESSAGES).unwrap();
    let stopped = shared.spawn(None, 0).unwrap();
    shared.until_starts(&stopped, 0).await.unwrap();
    let pid = Pid::from_child(&stopped);
    kill_process(pid, Signal::STOP).unwrap();
    let other = shared.spawn(None, 0).unwrap();
    let ids = ids(MESSAGES);
    shared.until_done(ids.len()).await.unwrap();
    let taken_over = shared.taken_over(&stopped).await.unwrap();
    assert!(taken_over > 0, "it had nothing in flight");
    kill_process(pid, Signal::CONT).unwrap();
    until("the commit of everything", || Ok(topic.committed()?.iter().sum::<usize>() == MESSAGES))
        .await
        .unwrap();
    shared.end(vec![stopped, other], &ids).await.unwrap();
    println!("{taken_over} handlers were overtaken");
}

/// Leases are judged by the server's clock.
#[tokio::test(flavor = "multi_thread")]
async fn clock_skew_of_minutes_causes_no_early_takeover() {
    const MESSAGES: usize = 3_000;
    let test = "clock_skew_of_minutes_causes_no_early_takeover";
    if !Path::new(FAKETIME).exists() {
        return skip(test, "faketime", ": install it");
    }
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    // With its effects outside of the store: there a claim that is taken over too early shows.
    let Some(mut shared) = Shared::new(test, PROGRAM, queue.source(), "dedup").await.unwrap() else { return };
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
