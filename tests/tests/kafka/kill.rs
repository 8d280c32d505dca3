//! Kills and stops worker processes that have Kafka messages in flight. After each exit, the test checks the recorded
//! effects and the committed offsets from outside.

use std::os::unix::process::ExitStatusExt;

use einmal_tests::kafka::Topic;
use einmal_tests::kill_points::KillPoint;
use einmal_tests::kill_test::{KillTest, wait};
use einmal_tests::running::WAIT_TIMEOUT;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{assert_each_id_ran_once, stop_gracefully};

const SIGKILL: i32 = 9;
const PARTITIONS: usize = 4;

async fn start(test: &str, messages: usize, lanes: &'static str) -> Option<(Topic, KillTest)> {
    let topic = Topic::for_test(test, PARTITIONS, &[]).await.unwrap()?;
    topic.produce(0..messages).unwrap();
    let source = format!("{}/{}", topic.brokers, topic.name);
    let program = env!("CARGO_BIN_EXE_kill-worker");
    Some((topic, KillTest::new(program, source, messages, lanes, "inbox").unwrap()))
}

/// Checks that all committed messages were settled, and that no offset has gone backwards since `last_committed`.
fn check_committed_offsets(kill_test: &KillTest, topic: &Topic, last_committed: &mut Vec<usize>) {
    let settled = kill_test.dir.read_settled().unwrap();
    let committed = topic.committed().unwrap();
    for (partition, end) in committed.iter().enumerate() {
        assert!(
            last_committed[partition] <= *end,
            "partition {partition} went back from {} to {end}",
            last_committed[partition]
        );
        let unsettled = (0..*end).find(|offset| !settled.contains_key(&(offset * PARTITIONS + partition)));
        assert_eq!(unsettled, None, "partition {partition} is committed up to {end}");
    }
    *last_committed = committed;
}

/// Runs a worker until all messages are committed, and then shuts it down gracefully.
fn run_to_completion(kill_test: &KillTest, topic: &Topic, messages: usize) {
    let mut child = kill_test.spawn(None).unwrap();
    topic.until_committed(&mut child, messages).unwrap();
    stop_gracefully(child);
}

/// Kills workers at random times until `kills` of these kills have interrupted a handler, and checks each effect.
async fn kill_at_random_times(test: &str, lanes: &'static str, kills: usize) {
    const MESSAGES: usize = 30_000;
    let Some((topic, kill_test)) = start(test, MESSAGES, lanes).await else { return };
    let mut random = StdRng::seed_from_u64(21);
    let (mut effective_kills, mut interrupted, mut last_committed) = (0, 0, vec![0; PARTITIONS]);
    while effective_kills < kills {
        let interrupted_now = kill_test.kill_at_random(&mut random).unwrap();
        effective_kills += usize::from(interrupted_now > 0);
        interrupted += interrupted_now;
        check_committed_offsets(&kill_test, &topic, &mut last_committed);
    }
    let left = MESSAGES - last_committed.iter().sum::<usize>();
    run_to_completion(&kill_test, &topic, MESSAGES);
    check_committed_offsets(&kill_test, &topic, &mut last_committed);
    kill_test.all_done_once(interrupted).unwrap();
    println!(
        "{effective_kills} kills interrupted {interrupted} handlers; {left} messages were uncommitted after the last"
    );
}

#[tokio::test]
async fn random_kills_neither_lose_nor_repeat_an_effect() {
    kill_at_random_times(
        "random_kills_neither_lose_nor_repeat_an_effect",
        "none",
        einmal_services::short_or_long(5, 20),
    )
    .await;
}

#[tokio::test]
async fn random_kills_in_ordered_lanes_neither_lose_nor_repeat_an_effect() {
    kill_at_random_times("random_kills_in_ordered_lanes_neither_lose_nor_repeat_an_effect", "partition", 5)
        .await;
}

/// The worker is killed right after a settle, before that offset is committed, and then inside a handler.
#[tokio::test]
async fn worker_killed_before_its_commit_neither_loses_nor_repeats_an_effect() {
    const MESSAGES: usize = 10_000;
    let test = "worker_killed_before_its_commit_neither_loses_nor_repeats_an_effect";
    let Some((topic, kill_test)) = start(test, MESSAGES, "partition").await else { return };
    let (mut interrupted, mut last_committed) = (0, vec![0; PARTITIONS]);
    let after_settle = [1, 700, 1_500].map(|nth| (KillPoint::AfterSettle, nth));
    for kill in after_settle.into_iter().chain([(KillPoint::InHandler, 700)]) {
        let mut child = kill_test.spawn(Some(kill)).unwrap();
        // `wait` would close standard input, which shuts the worker down.
        let _stdin = child.stdin.take();
        assert_eq!(child.wait().unwrap().signal(), Some(SIGKILL));
        interrupted += kill_test.after(child.id()).unwrap();
        check_committed_offsets(&kill_test, &topic, &mut last_committed);
    }
    run_to_completion(&kill_test, &topic, MESSAGES);
    kill_test.all_done_once(interrupted).unwrap();
}

/// A graceful shutdown must commit all processed messages.
#[tokio::test]
async fn graceful_shutdown_causes_no_redelivery_of_processed_messages() {
    const MESSAGES: usize = 10_000;
    let test = "graceful_shutdown_causes_no_redelivery_of_processed_messages";
    let Some((topic, kill_test)) = start(test, MESSAGES, "partition").await else { return };
    let mut last_committed = vec![0; PARTITIONS];
    for _ in 0..5 {
        let child = kill_test.spawn_to_work(100).unwrap();
        let pid = child.id();
        stop_gracefully(child);
        assert_eq!(kill_test.after(pid).unwrap(), 0, "the shutdown interrupted a handler");
        check_committed_offsets(&kill_test, &topic, &mut last_committed);
        let settled = kill_test.dir.read_settled().unwrap().len();
        assert_eq!(
            last_committed.iter().sum::<usize>(),
            settled,
            "in ordered lanes, all settled messages must be committed"
        );
    }
    run_to_completion(&kill_test, &topic, MESSAGES);
    kill_test.all_done_once(0).unwrap();
    assert_each_id_ran_once(&kill_test, MESSAGES);
}

/// The group evicts the frozen worker while handlers are running. They finish when it resumes, and their redeliveries
/// are recognized as duplicates.
#[tokio::test]
async fn worker_frozen_beyond_its_session_timeout_runs_nothing_again() {
    const MESSAGES: usize = 5_000;
    let test = "worker_frozen_beyond_its_session_timeout_runs_nothing_again";
    let Some((topic, kill_test)) = start(test, MESSAGES, "none").await else { return };
    std::fs::write(kill_test.dir.pause(), "100").unwrap();
    let mut child = kill_test.spawn_to_work(100).unwrap();
    let pid = Pid::from_child(&child);
    kill_process(pid, Signal::STOP).unwrap();
    let observer: BaseConsumer = topic.client().create().unwrap();
    let is_evicted = || {
        let groups = observer.fetch_group_list(Some(&topic.name), WAIT_TIMEOUT)?;
        Ok(groups.groups().iter().all(|group| group.members().is_empty()))
    };
    wait("the group to evict the worker", is_evicted).unwrap();
    assert!(
        kill_test.dir.read_settled().unwrap().len() < MESSAGES,
        "the worker finished before it was frozen"
    );
    kill_process(pid, Signal::CONT).unwrap();
    topic.until_committed(&mut child, MESSAGES).unwrap();
    stop_gracefully(child);
    kill_test.all_done_once(0).unwrap();
}
