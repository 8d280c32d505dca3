//! Runs two or three worker processes on one queue, each with its own store, and kills them in turn.
//!
//! The test checks that no message is lost, that no store has an effect twice, and that acknowledged messages are not
//! redelivered. It can't check that each effect happens once overall, because the stores are separate. A duplicate,
//! or a message that a killed worker had processed but not acknowledged, runs again in another worker.

use std::collections::{HashMap, HashSet};
use std::process::Child;
use std::time::Duration;

use einmal_amqp::Queues;
use einmal_tests::amqp::{KINDS, Queue};
use einmal_tests::kill_test::{KillTest, wait_for_all};
use einmal_tests::log_broker::id_of;
use einmal_tests::worker_files::{Tail, lines};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::support::stop_gracefully;

/// The minimum number of messages to send.
const MESSAGES: usize = 10_000;
/// The queue is kept at this many messages until the last kill, so that a restarted worker also gets some.
const QUEUE_DEPTH: usize = 1_000;
const KILLS: usize = 10;

/// Returns the process IDs of the workers that settled each message number, in no particular order.
fn settled(kill_tests: &[KillTest]) -> HashMap<usize, Vec<u32>> {
    let mut settled: HashMap<usize, Vec<u32>> = HashMap::new();
    for line in kill_tests.iter().flat_map(|kill_test| lines(&kill_test.dir.settled()).unwrap()) {
        // The last line of a killed worker can be incomplete.
        if let Some((Ok(number), Ok(pid))) = line.split_once(' ').map(|(a, b)| (a.parse(), b.parse())) {
            settled.entry(number).or_default().push(pid);
        }
    }
    settled
}

async fn kill_workers_in_turn(test: &str, kind: Queues, workers: usize) {
    let Some(queue) = Queue::for_test(test, kind).await.unwrap() else { return };
    let kill_test = |_| {
        let program = env!("CARGO_BIN_EXE_kill-worker");
        let kill_test = KillTest::new(program, queue.source(), 0, "none", "inbox").unwrap();
        // Slow down the handlers, so that each kill finds work in flight.
        std::fs::write(kill_test.dir.pause(), "100").unwrap();
        kill_test
    };
    let kill_tests: Vec<KillTest> = (0..workers).map(kill_test).collect();
    let mut children: Vec<Child> =
        kill_tests.iter().map(|kill_test| kill_test.spawn(None).unwrap()).collect();

    let mut random = StdRng::seed_from_u64(5);
    let (mut killed, mut interrupted, mut sent, mut kills) = (HashSet::new(), 0, 0, 0);
    for turn in 0.. {
        if kills == KILLS {
            break;
        }
        let (kill_test, child) = (&kill_tests[turn % workers], &mut children[turn % workers]);
        let (pid, mut tail, mut count) = (format!(" {}", child.id()), Tail::new(kill_test.dir.settled()), 0);
        while count < 100 {
            if usize::try_from(queue.count(&queue.name).await.unwrap()).unwrap() < QUEUE_DEPTH {
                queue.publish(sent..sent + QUEUE_DEPTH).await.unwrap();
                sent += QUEUE_DEPTH;
            }
            assert!(child.try_wait().unwrap().is_none(), "the worker exited unexpectedly");
            count += tail.read_new().unwrap().iter().filter(|line| line.ends_with(&pid)).count();
        }
        std::thread::sleep(Duration::from_millis(random.random_range(0..300)));
        child.kill().unwrap();
        child.wait().unwrap();
        let interrupted_now = kill_test.after(child.id()).unwrap();
        kills += usize::from(interrupted_now > 0);
        killed.insert(child.id());
        interrupted += interrupted_now;
        *child = kill_test.spawn(None).unwrap();
    }
    let (settled_at_last_kill, all) = (settled(&kill_tests).len(), sent.max(MESSAGES));
    queue.publish(sent..all).await.unwrap();
    wait_for_all(&mut children[0], "settled", all, || Ok(settled(&kill_tests).len())).unwrap();
    children.into_iter().for_each(stop_gracefully);
    queue.until_empty().await.unwrap();

    let mut found = HashSet::new();
    for kill_test in &kill_tests {
        let rows = kill_test.rows().unwrap();
        kill_test.check_settled_have_rows(&rows).unwrap();
        assert!(rows.values().all(|count| *count == 1), "an effect was applied twice in one store");
        found.extend(rows.into_keys());
    }
    assert_eq!(found, (0..all).map(id_of).collect(), "effects are missing or unexpected");
    let settled = settled(&kill_tests);
    let settled_twice = settled.iter().filter(|(_, pids)| pids.len() > 1);
    for (number, pids) in settled_twice.clone() {
        let living = pids.iter().filter(|pid| !killed.contains(pid)).count();
        assert!(living <= 1, "{number} was acknowledged and redelivered: settled by {pids:?}");
    }
    println!(
        "{workers} workers: {KILLS} kills interrupted {interrupted} handlers; {} messages were settled after the last; {} were \
         settled again, because their worker was killed before the ack",
        all - settled_at_last_kill,
        settled_twice.count()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_on_one_queue_that_are_killed_in_turn_lose_nothing() {
    let test = "workers_on_one_queue_that_are_killed_in_turn_lose_nothing";
    for (kind, workers) in KINDS.into_iter().zip([3, 2]) {
        kill_workers_in_turn(test, kind(), workers).await;
    }
}
