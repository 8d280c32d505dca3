//! Messages without order share calls and tasks, and none waits for another because of it.

use std::sync::{Arc, Condvar, Mutex};

use crate::common::*;
use einmal::worker::{Ack, Assignment, Incoming, Lanes, Limits, Worker, WorkerError};
use einmal::{Context, DedupStore, Failure, Handler, Idempotent};
use einmal_testkit::{Fate, Fault, ManualClock, Method, hand_source};
use tokio_util::sync::CancellationToken;

fn worker(clock: &ManualClock, store: &TestStore, handler: impl Handler, handlers: usize) -> Worker {
    let once = Idempotent::new(store.clone(), handler, settings(clock, &Letters::default())).unwrap();
    Worker::new(&once, with_limits(Lanes::None, Limits { handlers, ..Limits::default() })).unwrap()
}

async fn nothing(_: Context) -> Result<(), Failure> {
    Ok(())
}

#[tokio::test]
async fn waiting_messages_share_claim_and_write_calls() {
    let clock = ManualClock::new();
    let store = store(&clock);
    let mut running = run(worker(&clock, &store, nothing, 20));
    for offset in 0..60 {
        running.hand.push(delivery(offset, &offset.to_string()));
    }
    assert_eq!(within(running.hand.wait_all()).await, [Fate::Settled; 60]);
    assert_eq!(store.faults().calls(Method::ClaimMany), 3, "as many at once as there are slots");
    assert!(store.faults().calls(Method::SettleMany) <= 3);
}

#[tokio::test]
async fn duplicates_in_one_batch_run_once_and_settle_without_delay() {
    let (clock, journal) = (ManualClock::new(), Journal::default());
    let mut running = run(worker(&clock, &store(&clock), gated(&journal, &Doors::default()), 64));
    for (offset, id) in (0..).zip(["a", "a", "b", "a", "b", "c"]) {
        running.hand.push(delivery(offset, id));
    }
    assert_eq!(within(running.hand.wait_all()).await, [Fate::Settled; 6]);
    assert_eq!(["run a", "run b", "run c"].map(|run| journal.count(run)), [1; 3]);
    assert_eq!(running.worker.summary().duplicate, 3);
}

#[tokio::test]
async fn hanging_claim_does_not_block_later_batches() {
    let clock = ManualClock::new();
    let store = store(&clock);
    let mut running = run(worker(&clock, &store, nothing, 64));
    store.faults().at(Method::ClaimMany, 1, Fault::HangBefore);
    running.hand.push(delivery(0, "hangs"));
    within(store.faults().wait_hanging(1)).await;
    let [copy, other] =
        [(1, "hangs"), (2, "other")].map(|(offset, id)| running.hand.push(delivery(offset, id)));
    assert_eq!((within(other.wait()).await, copy.fate()), (Fate::Settled, Fate::Pending));
}

/// Each ends only when all have begun.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn handlers_that_block_their_threads_run_concurrently() {
    for (count, hands_over_its_thread) in [(4, false), (40, true)] {
        let begun = Arc::new((Mutex::new(0), Condvar::new()));
        let handler = move |_: Context| {
            let meet = || {
                *begun.0.lock().unwrap() += 1;
                begun.1.notify_all();
                *begun
                    .1
                    .wait_timeout_while(begun.0.lock().unwrap(), 30 * SECOND, |begun| *begun < count)
                    .unwrap()
                    .0
            };
            let met = if hands_over_its_thread { tokio::task::block_in_place(meet) } else { meet() };
            std::future::ready(if met == count { Ok(()) } else { Err(Failure::ignore()) })
        };
        let (clock, (mut hand, source)) = (ManualClock::new(), hand_source());
        for offset in 0..count {
            hand.push(delivery(offset, &offset.to_string()));
        }
        hand.end();
        let summary = worker(&clock, &store(&clock), handler, 64).run(source, CancellationToken::new()).await;
        assert_eq!(summary.unwrap().ran_ok, count as u64);
    }
}

#[tokio::test]
async fn message_waiting_for_a_slot_is_dropped_when_its_partition_is_revoked() {
    let (clock, journal, doors) = (ManualClock::new(), Journal::default(), Doors::default());
    doors.close("runs");
    let mut running = run(worker(&clock, &store(&clock), gated(&journal, &doors), 1));
    running.hand.push(delivery(0, "runs"));
    let stays = running.hand.push(delivery(1, "stays"));
    running.hand.reassign();
    let leaves = running.hand.push(delivery_from(1, 0, "leaves"));
    journal.wait_len(1).await;
    running.hand.close();
    pass(&clock, SECOND).await;
    assert_eq!((stays.fate(), leaves.fate()), (Fate::Pending, Fate::Dropped));
}

#[tokio::test]
async fn dropped_claim_is_released_unless_its_handler_has_started() {
    let (clock, journal, doors) = (ManualClock::new(), Journal::default(), Doors::default());
    let store = store(&clock);
    let begin = || {
        let settings = settings(&clock, &Letters::default());
        let mut running = start(store.clone(), gated(&journal, &doors), settings, config(Lanes::Partition));
        running.hand.push(delivery(0, "started"));
        running.hand.push(delivery(1, "behind"));
        running
    };
    let record = async |id| store.get(&key(id)).await.unwrap().unwrap();
    doors.close("started");
    let running = begin();
    journal.wait_len(1).await;
    running.kill().await;
    settle_down().await;
    assert_eq!(record("started").await.phase_name(), "in_progress");
    assert_eq!(record("behind").await.phase_name(), "released");

    doors.open("started");
    assert_eq!(drive(&clock, begin().hand.wait_all()).await, [Fate::Settled; 2]);
    assert_eq!(record("started").await.counters.interruptions, 1);
    assert_eq!(record("behind").await.counters.interruptions, 0);
}

#[tokio::test]
async fn panic_in_a_worker_task_stops_the_worker() {
    struct Panics;
    impl Ack for Panics {
        fn settle(self) {}
    }
    impl Drop for Panics {
        fn drop(&mut self) {
            panic!("the adapter's fault");
        }
    }
    let (clock, assignment) = (ManualClock::new(), Assignment::default());
    let (sender, source) = tokio::sync::mpsc::channel(1);
    assignment.closing.cancel();
    assert!(sender.send(Incoming { delivery: delivery(0, "a"), assignment, ack: Panics }).await.is_ok());
    let ended =
        within(worker(&clock, &store(&clock), nothing, 1).run(source, CancellationToken::new())).await;
    assert!(matches!(ended, Err(WorkerError::Panicked(_))), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn blocking_handler_does_not_delay_other_outcomes_or_slots() {
    for _ in 0..50 {
        let (go_on, told) = std::sync::mpsc::channel::<()>();
        let told = Mutex::new(told);
        let handler = move |context: Context| {
            if context.payload() == b"blocks" {
                let _ = told.lock().unwrap().recv();
            }
            nothing(context)
        };
        let (clock, (mut hand, source)) = (ManualClock::new(), hand_source());
        let [before, _, after] = ["before", "blocks", "after"].map(|id| hand.push(delivery(0, id)));
        hand.end();
        let worker = worker(&clock, &store(&clock), handler, 2);
        let (summary, ()) = tokio::join!(worker.run(source, CancellationToken::new()), async {
            assert_eq!([within(before.wait()).await, within(after.wait()).await], [Fate::Settled; 2]);
            drop(go_on);
        });
        assert_eq!(summary.unwrap().ran_ok, 3);
    }
}

#[tokio::test]
async fn messages_without_a_record_key_run_before_lanes_that_arrive_later() {
    let (clock, journal, doors) = (ManualClock::new(), Journal::default(), Doors::default());
    doors.close("first");
    let config = with_limits(Lanes::Key, Limits { handlers: 1, ..Limits::default() });
    let mut running =
        start(store(&clock), gated(&journal, &doors), settings(&clock, &Letters::default()), config);
    for (offset, id) in (0..).zip(["first", "a", "b", "c", "keyed"]) {
        running.hand.push(delivery(offset, id).with_key((id == "keyed").then(|| id.into())));
        settle_down().await;
    }
    doors.open("first");
    within(running.hand.wait_all()).await;
    assert_eq!(journal.lines().last().unwrap(), "end keyed");
}

#[tokio::test]
async fn write_that_times_out_is_split_into_smaller_writes() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let clock = ManualClock::new();
        let store = store(&clock);
        store.inner().hang_beyond(10);
        let mut running = start(store, nothing, settings(&clock, &Letters::default()), config(lanes));
        for offset in 0..30 {
            running.hand.push(delivery(offset, &offset.to_string()));
        }
        pass(&clock, 2 * LEASE).await;
        assert_eq!(running.worker.summary().ran_ok, 30, "{lanes:?}");
    }
}

#[tokio::test]
async fn lane_settles_stored_outcomes_while_its_next_claim_is_in_flight() {
    let clock = ManualClock::new();
    let store = store(&clock);
    store.inner().stall(true);
    store.faults().at(Method::ClaimMany, 2, Fault::HangBefore);
    let mut running =
        start(store.clone(), nothing, settings(&clock, &Letters::default()), config(Lanes::Partition));
    let first = running.hand.push(delivery(0, "a"));
    settle_down().await;
    running.hand.push(delivery(1, "b"));
    within(store.faults().wait_hanging(1)).await;
    store.inner().stall(false);
    settle_down().await;
    assert_eq!(first.fate(), Fate::Settled);
}
