//! Tests that a message that always crashes its process is dead-lettered, and that no message is dead-lettered just
//! because the process is killed from outside.

use einmal::claim::Phase;
use einmal_tests::crash_loop::{CrashLoop, POISON};
use einmal_tests::kill_test::KillTest;
use einmal_tests::poison::CrashKind;
use einmal_tests::worker_files::lines;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::{Value, json};

fn kill_test(messages: usize, lanes: &'static str) -> KillTest {
    KillTest::new(env!("CARGO_BIN_EXE_kill-worker"), messages.to_string(), messages, lanes, "inbox").unwrap()
}

async fn crash_loop(crash_kind: CrashKind, lanes: &'static str, store: &'static str) {
    let kill_test = kill_test(600, lanes).on(store);
    let mut crash_loop = CrashLoop::begin(&kill_test, crash_kind).unwrap();
    crash_loop.die().unwrap();
    let exit_status = kill_test.spawn(None).unwrap().wait().unwrap();
    assert!(exit_status.success(), "{exit_status}");
    crash_loop.check().await.unwrap();
    let dead_letters: Vec<Value> =
        lines(&kill_test.dir.dead_letters()).unwrap().iter().map(|line| line.parse().unwrap()).collect();
    // The seven attempts are two interruptions, followed by five crashes in isolation.
    let payload = format!("payload of {POISON}");
    assert_eq!(
        dead_letters,
        [json!({"reason": "crash_loop", "id": POISON, "payload": payload, "attempts": 7})]
    );
}

macro_rules! crash_loop_tests {
    ($($name:ident: $crash_kind:ident $lanes:literal $store:literal;)*) => {$(
        #[tokio::test]
        async fn $name() {
            crash_loop(CrashKind::$crash_kind, $lanes, $store).await;
        }
    )*};
}

crash_loop_tests! {
    abort_in_a_handler_is_dead_lettered_as_a_crash_loop: Abort "none" "sled";
    abort_in_a_handler_is_dead_lettered_as_a_crash_loop_on_fjall: Abort "none" "fjall";
    abort_in_an_ordered_lane_is_dead_lettered_as_a_crash_loop: Abort "partition" "sled";
    stack_overflow_is_dead_lettered_as_a_crash_loop: StackOverflow "none" "sled";
    failed_allocation_is_dead_lettered_as_a_crash_loop: OutOfMemory "none" "sled";
}

/// A kill interrupts all running handlers. It counts as a crash of at most one message, which was running in
/// isolation after two earlier kills.
#[tokio::test]
async fn five_kills_by_an_operator_dead_letter_no_message() {
    const KILLS: u32 = 5;
    let kill_test = kill_test(3_000, "none");
    // Each handler pauses for 10 ms, so that a kill interrupts several of them.
    std::fs::write(kill_test.dir.pause(), "10").unwrap();
    // The poison ID matches no message. This enables the dead-letter queue without making any handler crash.
    std::fs::write(kill_test.dir.poison(), "nobody Abort").unwrap();
    let mut random = StdRng::seed_from_u64(36);
    let (mut interrupted_runs, mut max_interrupted) = (0, 0);
    for _ in 0..KILLS {
        let interrupted_now = kill_test.kill_at_random(&mut random).unwrap();
        (interrupted_runs, max_interrupted) =
            (interrupted_runs + interrupted_now, max_interrupted.max(interrupted_now));
    }
    assert!(max_interrupted > 1, "a kill must interrupt several handlers");
    assert!(kill_test.spawn(None).unwrap().wait().unwrap().success());
    kill_test.all_done_once(interrupted_runs).unwrap();
    assert!(lines(&kill_test.dir.dead_letters()).unwrap().is_empty(), "no message may be dead-lettered");
    let (mut crashes, mut interrupted) = (0, 0);
    for (id, record) in kill_test.records().await.unwrap() {
        assert!(matches!(record.phase, Phase::Completed(_)), "{id}: {}", record.phase_name());
        let counters = record.counters;
        assert_eq!(counters.failures, 0, "{id}");
        assert!(counters.interruptions <= KILLS, "{id}: {counters:?}");
        assert!(
            counters.crashes <= counters.interruptions.saturating_sub(2),
            "{id} has a crash without having run in isolation: {counters:?}"
        );
        crashes += counters.crashes;
        interrupted += u32::from(counters.interruptions > 0);
    }
    assert!(interrupted > 1, "too few messages were interrupted");
    assert!(crashes <= KILLS - 2, "a kill may count as at most one crash: {crashes}");
    println!("{interrupted} messages were interrupted, {crashes} crashes were counted");
}
