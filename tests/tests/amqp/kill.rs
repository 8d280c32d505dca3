//! Kills, stops and crashes worker processes that have RabbitMQ messages in flight.
//!
//! Waiting for the worker processes blocks a test's thread for minutes. The tests use a second runtime thread, so
//! that their own connection does not miss its heartbeats.

use einmal_amqp::Queues;
use einmal_tests::amqp::{KINDS, Queue, header};
use einmal_tests::crash_loop::{CrashLoop, POISON};
use einmal_tests::kill_test::KillTest;
use einmal_tests::poison::CrashKind;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::support::{assert_each_id_ran_once, stop_gracefully};

async fn start(test: &str, kind: Queues, messages: usize, lanes: &'static str) -> Option<(Queue, KillTest)> {
    let queue = Queue::for_test(test, kind).await.unwrap()?;
    queue.publish(0..messages).await.unwrap();
    let program = env!("CARGO_BIN_EXE_kill-worker");
    let kill_test = KillTest::new(program, queue.source(), messages, lanes, "inbox").unwrap();
    Some((queue, kill_test))
}

/// Runs a worker until all messages are settled, and then shuts it down gracefully.
async fn run_to_completion(kill_test: &KillTest, queue: &Queue) {
    let mut child = kill_test.spawn(None).unwrap();
    kill_test.until_settled(&mut child).unwrap();
    stop_gracefully(child);
    queue.until_empty().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_kills_neither_lose_nor_repeat_an_effect() {
    const MESSAGES: usize = 15_000;
    let test = "random_kills_neither_lose_nor_repeat_an_effect";
    for (kind, lanes) in KINDS.into_iter().zip(["none", "partition"]) {
        let Some((queue, kill_test)) = start(test, kind(), MESSAGES, lanes).await else { return };
        let mut random = StdRng::seed_from_u64(21);
        let (mut effective_kills, mut interrupted) = (0, 0);
        while effective_kills < einmal_services::short_or_long(4, 10) {
            let interrupted_now = kill_test.kill_at_random(&mut random).unwrap();
            effective_kills += usize::from(interrupted_now > 0);
            interrupted += interrupted_now;
        }
        let left = queue.count(&queue.name).await.unwrap();
        run_to_completion(&kill_test, &queue).await;
        kill_test.all_done_once(interrupted).unwrap();
        println!(
            "{effective_kills} kills interrupted {interrupted} handlers; {left} messages were left after the last"
        );
    }
}

/// A graceful shutdown must acknowledge all processed messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn graceful_shutdown_causes_no_redelivery_of_processed_messages() {
    const MESSAGES: usize = 10_000;
    let test = "graceful_shutdown_causes_no_redelivery_of_processed_messages";
    for kind in KINDS {
        let Some((queue, kill_test)) = start(test, kind(), MESSAGES, "none").await else { return };
        for _ in 0..5 {
            let child = kill_test.spawn_to_work(100).unwrap();
            let pid = child.id();
            stop_gracefully(child);
            assert_eq!(kill_test.after(pid).unwrap(), 0, "the shutdown interrupted a handler");
            let settled = kill_test.dir.read_settled().unwrap().len();
            queue.until_count(&queue.name, MESSAGES - settled).await.unwrap();
        }
        run_to_completion(&kill_test, &queue).await;
        kill_test.all_done_once(0).unwrap();
        assert_each_id_ran_once(&kill_test, MESSAGES);
    }
}

/// The message crashes the worker on every attempt, until it is dead-lettered as a crash loop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_that_aborts_the_process_is_dead_lettered() {
    const MESSAGES: usize = 600;
    let test = "message_that_aborts_the_process_is_dead_lettered";
    for kind in KINDS {
        let Some((queue, kill_test)) = start(test, kind(), MESSAGES, "none").await else { return };
        let mut crash_loop = CrashLoop::begin(&kill_test, CrashKind::Abort).unwrap();
        crash_loop.die().unwrap();
        run_to_completion(&kill_test, &queue).await;
        crash_loop.check().await.unwrap();
        let arrived = queue.take(&queue.dead_letters()).await.unwrap();
        assert_eq!(arrived.len(), 1);
        assert_eq!(header(&arrived[0], "einmal-reason").as_deref(), Some("crash_loop"));
        assert_eq!(header(&arrived[0], "einmal-id").as_deref(), Some(POISON));
        assert_eq!(arrived[0].data, format!("payload of {POISON}").into_bytes());
    }
}
