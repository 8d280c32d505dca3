//! Kills a worker on an embedded store with SIGKILL, at named points and at random times, and restarts it.
//!
//! The checks compare the store with log files that the worker appends to as it processes messages.

use std::collections::{HashMap, HashSet};
use std::os::unix::process::ExitStatusExt;

use einmal_tests::kill_points::KillPoint;
use einmal_tests::kill_test::KillTest;
use einmal_tests::log_broker::PARTITIONS;
use einmal_tests::worker_files::lines;
use rand::SeedableRng;
use rand::rngs::StdRng;

const SIGKILL: i32 = 9;
/// The default pipeline depth, which is the number of effects per lane that can repeat after a crash.
const PIPELINE: usize = 64;

fn kill_test(store: &'static str, messages: usize, lanes: &'static str, effect: &'static str) -> KillTest {
    let program = env!("CARGO_BIN_EXE_kill-worker");
    KillTest::new(program, messages.to_string(), messages, lanes, effect).unwrap().on(store)
}

/// Runs a worker until it has processed all messages.
fn run_to_completion(kill_test: &KillTest) {
    let exit_status = kill_test.spawn(None).unwrap().wait().unwrap();
    assert!(exit_status.success(), "{exit_status}");
}

/// Kills the worker at `point` three times, and then lets it finish.
fn check_kills_at(store: &'static str, point: KillPoint, lanes: &'static str) {
    // At most 1,024 messages are in flight, so 4,000 messages need several write batches. The points at which
    // outcomes move from the write-ahead log to the database need more messages. Outcomes move one log file at a
    // time, and a file holds up to 192 KiB plus one batch, or 2,400 messages. The three runs fill at most eight files
    // before the last kill.
    let is_move_point = matches!(point, KillPoint::BeforeMoving | KillPoint::AfterMoving);
    let kill_test = kill_test(store, if is_move_point { 20_000 } else { 4_000 }, lanes, "inbox");
    let mut interrupted = 0;
    // The worker kills itself when it reaches `point` for the nth time. Points that are reached once per batch get a
    // small n, because batches are few and large when many writes are waiting. The first batch is written when the
    // store opens.
    let is_batch_point = is_move_point
        || matches!(point, KillPoint::BeforeFlush | KillPoint::AfterFlush | KillPoint::AfterSync);
    for nth in if is_batch_point { [1, 2, 3] } else { [1, 7, 40] } {
        let mut child = kill_test.spawn(Some((point, nth))).unwrap();
        let exit_status = child.wait().unwrap();
        assert_eq!(
            exit_status.signal(),
            Some(SIGKILL),
            "{point:?} was not reached {nth} times: {exit_status}"
        );
        interrupted += kill_test.after(child.id()).unwrap();
    }
    run_to_completion(&kill_test);
    kill_test.all_done_once(interrupted).unwrap();
}

macro_rules! kill_point_tests {
    ($($name:ident: $point:ident;)*) => {$(
        mod $name {
            use super::*;

            #[test]
            fn ordered() {
                check_kills_at("sled", KillPoint::$point, "partition");
            }

            #[test]
            fn unordered() {
                check_kills_at("sled", KillPoint::$point, "none");
            }

            #[test]
            fn ordered_on_fjall() {
                check_kills_at("fjall", KillPoint::$point, "partition");
            }

            #[test]
            fn unordered_on_fjall() {
                check_kills_at("fjall", KillPoint::$point, "none");
            }
        }
    )*};
}

kill_point_tests! {
    killed_after_the_claim: AfterClaim;
    killed_in_the_handler: InHandler;
    killed_after_the_effect: AfterEffect;
    killed_before_the_flush: BeforeFlush;
    killed_between_flush_and_sync: AfterFlush;
    killed_between_sync_and_response: AfterSync;
    killed_before_outcomes_are_moved: BeforeMoving;
    killed_after_outcomes_were_moved: AfterMoving;
    killed_before_the_settle: BeforeSettle;
    killed_after_the_settle: AfterSettle;
}

/// Only kills that interrupt at least one handler are counted.
#[test]
fn random_kills_rerun_no_settled_message() {
    random_kills("sled");
}

#[test]
fn random_kills_rerun_no_settled_message_on_fjall() {
    random_kills("fjall");
}

fn random_kills(store: &'static str) {
    let kill_test = kill_test(store, 400_000, "none", "inbox");
    let mut random = StdRng::seed_from_u64(20);
    let (mut kills, mut interrupted) = (0, 0);
    while kills < einmal_services::short_or_long(8, 20) {
        let interrupted_now = kill_test.kill_at_random(&mut random).unwrap();
        kills += usize::from(interrupted_now > 0);
        interrupted += interrupted_now;
    }
    println!("{kills} kills interrupted {interrupted} handlers");
}

/// Without a transaction, the effect of an interrupted handler can repeat. The pipeline depth limits how many effects
/// repeat per lane and kill.
#[test]
fn pipeline_depth_limits_repeated_effects_without_a_transaction() {
    check_repeated_effects("sled");
}

#[test]
fn pipeline_depth_limits_repeated_effects_without_a_transaction_on_fjall() {
    check_repeated_effects("fjall");
}

fn check_repeated_effects(store: &'static str) {
    let kill_test = kill_test(store, 4_000, "partition", "file");
    let kills = [150, 300, 450];
    for nth in kills {
        let exit_status = kill_test.spawn(Some((KillPoint::AfterEffect, nth))).unwrap().wait().unwrap();
        assert_eq!(exit_status.signal(), Some(SIGKILL));
    }
    run_to_completion(&kill_test);
    let mut effects: HashMap<String, usize> = HashMap::new();
    for line in lines(&kill_test.dir.0.join("effects.log")).unwrap() {
        *effects.entry(line.split(' ').next().unwrap().to_owned()).or_default() += 1;
    }
    assert_eq!(effects.keys().cloned().collect::<HashSet<_>>(), kill_test.ids());
    let repeated: usize = effects.values().map(|count| count - 1).sum();
    assert!(repeated <= kills.len() * PIPELINE * PARTITIONS, "{repeated} effects repeated");
    assert_eq!(kill_test.dir.read_settled().unwrap().len(), 4_000);
    kill_test.no_settled_message_ran_again().unwrap();
}
