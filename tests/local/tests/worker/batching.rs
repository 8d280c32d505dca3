//! Tests of how the worker batches store calls and shares tasks. Batching must never make one message wait for
//! another.

use std::sync::{Arc, Condvar, Mutex};

use crate::common::*;
use einmal::worker::{Ack, Assignment, Incoming, Lanes, Limits, Worker, WorkerError};
use einmal::{Context, DedupStore, Failure, Handler, Idempotent};
use einmal_testkit::{Fault, ManualClock, Method, Settlement, manual_source};
use tokio_util::sync::CancellationToken;

fn worker(clock: &ManualClock, store: &TestStore, handler: impl Handler, handlers: usize) -> Worker {
    let idempotent =
        Idempotent::new(store.clone(), handler, settings(clock, &MemoryDeadLetters::default())).unwrap();
    Worker::new(&idempotent, with_limits(Lanes::None, Limits { handlers, ..Limits::default() })).unwrap()
}

async fn succeed(_: Context) -> Result<(), Failure> {
    Ok(())
}

#[tokio::test]
async fn waiting_messages_share_claim_and_write_calls() {
    let clock = ManualClock::new();
    let store = store(&clock);
    let mut running = run(worker(&clock, &store, succeed, 20));
    for offset in 0..60 {
        running.source.push(delivery(offset, &offset.to_string()));
    }
    assert_eq!(with_timeout(running.source.wait_all()).await, [Settlement::Settled; 60]);
    assert_eq!(store.faults().calls(Method::ClaimMany), 3, "each call claims one message per free slot");
    assert!(store.faults().calls(Method::SettleMany) <= 3);
}

#[tokio::test]
async fn duplicates_in_one_batch_run_once_and_settle_without_delay() {
    let (clock, journal) = (ManualClock::new(), Journal::default());
    let mut running = run(worker(&clock, &store(&clock), gated_handler(&journal, &Gates::default()), 64));
    for (offset, id) in (0..).zip(["a", "a", "b", "a", "b", "c"]) {
        running.source.push(delivery(offset, id));
    }
    assert_eq!(with_timeout(running.source.wait_all()).await, [Settlement::Settled; 6]);
    assert_eq!(["run a", "run b", "run c"].map(|run| journal.count(run)), [1; 3]);
    assert_eq!(running.worker.summary().duplicate, 3);
}

#[tokio::test]
async fn hanging_claim_does_not_block_later_batches() {
    let clock = ManualClock::new();
    let store = store(&clock);
    let mut running = run(worker(&clock, &store, succeed, 64));
    store.faults().at(Method::ClaimMany, 1, Fault::HangBefore);
    running.source.push(delivery(0, "hangs"));
    with_timeout(store.faults().wait_hanging(1)).await;
    let [duplicate, other] =
        [(1, "hangs"), (2, "other")].map(|(offset, id)| running.source.push(delivery(offset, id)));
    assert_eq!(
        (with_timeout(other.wait()).await, duplicate.fate()),
        (Settlement::Settled, Settlement::Pending)
    );
}

/// Each handler returns only after all handlers have started.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn handlers_that_block_their_threads_run_concurrently() {
    for (count, uses_block_in_place) in [(4, false), (40, true)] {
        // The number of started handlers, and the condition variable that signals a change of it.
        let started = Arc::new((Mutex::new(0), Condvar::new()));
        let handler = move |_: Context| {
            let wait_for_all = || {
                *started.0.lock().unwrap() += 1;
                started.1.notify_all();
                *started
                    .1
                    .wait_timeout_while(started.0.lock().unwrap(), 30 * SECOND, |started| *started < count)
                    .unwrap()
                    .0
            };
            let arrived =
                if uses_block_in_place { tokio::task::block_in_place(wait_for_all) } else { wait_for_all() };
            std::future::ready(if arrived == count { Ok(()) } else { Err(Failure::ignore()) })
        };
        let (clock, (mut controller, source)) = (ManualClock::new(), manual_source());
        for offset in 0..count {
            controller.push(delivery(offset, &offset.to_string()));
        }
        controller.end();
        let summary = worker(&clock, &store(&clock), handler, 64).run(source, CancellationToken::new()).await;
        assert_eq!(summary.unwrap().ran_ok, count as u64);
    }
}

#[tokio::test]
async fn message_waiting_for_a_slot_is_dropped_when_its_partition_is_revoked() {
    let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
    gates.close("runs");
    let mut running = run(worker(&clock, &store(&clock), gated_handler(&journal, &gates), 1));
    running.source.push(delivery(0, "runs"));
    let stays = running.source.push(delivery(1, "stays"));
    running.source.reassign();
    let leaves = running.source.push(delivery_from(1, 0, "leaves"));
    journal.wait_len(1).await;
    running.source.close();
    advance_time(&clock, SECOND).await;
    assert_eq!((stays.fate(), leaves.fate()), (Settlement::Pending, Settlement::Dropped));
}

#[tokio::test]
async fn dropped_claim_is_released_unless_its_handler_has_started() {
    let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
    let store = store(&clock);
    let start_worker = || {
        let settings = settings(&clock, &MemoryDeadLetters::default());
        let mut running =
            start(store.clone(), gated_handler(&journal, &gates), settings, config(Lanes::Partition));
        running.source.push(delivery(0, "started"));
        running.source.push(delivery(1, "behind"));
        running
    };
    let record = async |id| store.get(&key(id)).await.unwrap().unwrap();
    gates.close("started");
    let running = start_worker();
    journal.wait_len(1).await;
    running.kill().await;
    run_until_idle().await;
    assert_eq!(record("started").await.phase_name(), "in_progress");
    assert_eq!(record("behind").await.phase_name(), "released");

    gates.open("started");
    assert_eq!(drive(&clock, start_worker().source.wait_all()).await, [Settlement::Settled; 2]);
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
            panic!("the adapter panics");
        }
    }
    let (clock, assignment) = (ManualClock::new(), Assignment::default());
    let (sender, source) = tokio::sync::mpsc::channel(1);
    assignment.closing.cancel();
    assert!(sender.send(Incoming { delivery: delivery(0, "a"), assignment, ack: Panics }).await.is_ok());
    let ended =
        with_timeout(worker(&clock, &store(&clock), succeed, 1).run(source, CancellationToken::new())).await;
    assert!(matches!(ended, Err(WorkerError::Panicked(_))), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn blocking_handler_does_not_delay_other_outcomes_or_slots() {
    for _ in 0..50 {
        let (sender, receiver) = std::sync::mpsc::channel::<()>();
        let receiver = Mutex::new(receiver);
        let handler = move |context: Context| {
            if context.payload() == b"blocks" {
                let _ = receiver.lock().unwrap().recv();
            }
            succeed(context)
        };
        let (clock, (mut controller, source)) = (ManualClock::new(), manual_source());
        let [before, _, after] = ["before", "blocks", "after"].map(|id| controller.push(delivery(0, id)));
        controller.end();
        let worker = worker(&clock, &store(&clock), handler, 2);
        let (summary, ()) = tokio::join!(worker.run(source, CancellationToken::new()), async {
            assert_eq!(
                [with_timeout(before.wait()).await, with_timeout(after.wait()).await],
                [Settlement::Settled; 2]
            );
            drop(sender);
        });
        assert_eq!(summary.unwrap().ran_ok, 3);
    }
}

#[tokio::test]
async fn messages_without_a_record_key_run_before_lanes_that_arrive_later() {
    let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
    gates.close("first");
    let config = with_limits(Lanes::Key, Limits { handlers: 1, ..Limits::default() });
    let mut running = start(
        store(&clock),
        gated_handler(&journal, &gates),
        settings(&clock, &MemoryDeadLetters::default()),
        config,
    );
    for (offset, id) in (0..).zip(["first", "a", "b", "c", "keyed"]) {
        running.source.push(delivery(offset, id).with_key((id == "keyed").then(|| id.into())));
        run_until_idle().await;
    }
    gates.open("first");
    with_timeout(running.source.wait_all()).await;
    assert_eq!(journal.lines().last().unwrap(), "end keyed");
}

#[tokio::test]
async fn write_that_times_out_is_split_into_smaller_writes() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let clock = ManualClock::new();
        let store = store(&clock);
        store.inner().hang_above(10);
        let mut running =
            start(store, succeed, settings(&clock, &MemoryDeadLetters::default()), config(lanes));
        for offset in 0..30 {
            running.source.push(delivery(offset, &offset.to_string()));
        }
        advance_time(&clock, 2 * LEASE).await;
        assert_eq!(running.worker.summary().ran_ok, 30, "{lanes:?}");
    }
}

#[tokio::test]
async fn lane_settles_stored_outcomes_while_its_next_claim_is_in_flight() {
    let clock = ManualClock::new();
    let store = store(&clock);
    store.inner().stall(true);
    store.faults().at(Method::ClaimMany, 2, Fault::HangBefore);
    let mut running = start(
        store.clone(),
        succeed,
        settings(&clock, &MemoryDeadLetters::default()),
        config(Lanes::Partition),
    );
    let first = running.source.push(delivery(0, "a"));
    run_until_idle().await;
    running.source.push(delivery(1, "b"));
    with_timeout(store.faults().wait_hanging(1)).await;
    store.inner().stall(false);
    run_until_idle().await;
    assert_eq!(first.fate(), Settlement::Settled);
}
