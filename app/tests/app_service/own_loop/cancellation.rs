//! A loop that continues after it has cancelled a call of `process`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal_app::einmal::worker::Limits;
use einmal_app::format::JsonArray;
use einmal_app::{
    Bytes, Consumer, Context, Delivery, Failure, MessageId, Mode, Plain, Policy, Position, Processor,
    Service, handler,
};
use futures_util::FutureExt;
use futures_util::future::{join_all, try_join_all};
use tokio::time::{sleep, timeout};

use super::{Behaviour, Loop, POLL_INTERVAL, Rig, SECOND, ids, record, record_in};
use crate::common::Running;

const HALF_SECOND: Duration = Duration::from_millis(500);
const ORDERS: [fn(Loop) -> Loop; 3] =
    [|payments| payments, Loop::order_by_key, |payments| payments.unordered()];

async fn finish(ledger: &Processor, delivery: Delivery) {
    timeout(POLL_INTERVAL, ledger.process(delivery)).await.unwrap().unwrap();
}

async fn cancel(ledger: &Processor, delivery: Delivery) {
    timeout(HALF_SECOND, ledger.process(delivery)).await.unwrap_err();
}

fn short_retention(payments: Loop) -> Loop {
    payments.policy(Policy::builder().retention(60 * SECOND).build().unwrap())
}

#[tokio::test(start_paused = true)]
async fn later_call_first_finishes_a_message_that_was_cancelled_while_it_retried() {
    for (configure, pause) in ORDERS.into_iter().flat_map(|order| [(order, 0), (order, 60)]) {
        let rig = Rig::new(Behaviour::Fail);
        let (_running, ledger) = rig.start(configure);
        cancel(&ledger, record(7)).await;
        sleep(pause * SECOND).await;
        rig.fix();
        finish(&ledger, record(8)).await;
        assert_eq!(rig.runs(), ids([7, 7, 8]));
    }
}

#[tokio::test(start_paused = true)]
async fn later_call_first_finishes_messages_that_never_started() {
    let rig = Rig::new(Behaviour::Succeed);
    let (_running, ledger) = rig.start(|payments| payments);
    drop(ledger.process(record(1)));
    assert!(ledger.process(record(2)).now_or_never().is_none());
    rig.store.faults().down(true);
    cancel(&ledger, record(3)).await;
    cancel(&ledger, record(4)).await;
    rig.store.faults().down(false);
    sleep(60 * SECOND).await;
    assert!(rig.runs().is_empty());
    finish(&ledger, record(5)).await;
    assert_eq!(rig.runs(), ids(1..=5));
}

#[tokio::test(start_paused = true)]
async fn message_whose_attempt_succeeds_after_the_cancellation_is_not_submitted_again() {
    let rig = Rig::new(Behaviour::Succeed);
    // In this mode, a duplicate would run.
    let (_running, ledger) = rig.start(|payments| short_retention(payments).mode(Mode::Off));
    cancel(&ledger, record(1)).await;
    finish(&ledger, record(2)).await;

    let mut settled = Box::pin(ledger.process(record(3)));
    assert!((&mut settled).now_or_never().is_none());
    sleep(120 * SECOND).await;
    drop(settled);
    finish(&ledger, record(4)).await;
    assert_eq!(rig.runs(), ids(1..=4));
}

#[tokio::test(start_paused = true)]
async fn cancelled_poison_message_is_dead_lettered_before_a_later_call_returns() {
    let rig = Rig::new(Behaviour::Fail);
    let (_running, ledger) = rig.start(|payments| super::five_attempts(payments).circuit_breaker(None));
    cancel(&ledger, record(1)).await;
    finish(&ledger, record(2)).await;
    assert_eq!((rig.runs(), rig.dead_letters().await.len()), (ids([1, 1, 1, 1, 1, 2, 2, 2, 2, 2]), 2));
}

#[tokio::test(start_paused = true)]
async fn concurrent_call_does_not_return_before_an_earlier_one_that_is_cancelled() {
    for configure in ORDERS {
        let rig = Rig::new(Behaviour::Unavailable);
        let (_running, ledger) = rig.start(configure);
        let mut first = Box::pin(ledger.process(record(1)));
        timeout(HALF_SECOND, &mut first).await.unwrap_err();
        rig.fix();
        tokio::join!(finish(&ledger, record(2)), async { drop(first) });
        let runs = rig.runs();
        assert_eq!((runs.len(), runs.iter().filter(|id| **id == "t[0]@1").count()), (3, 2), "{runs:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn other_partitions_topics_and_queues_do_not_submit_a_cancelled_message() {
    let rig = Rig::new(Behaviour::Fail);
    let (_running, ledger) = rig.start(|payments| payments);
    let in_queue = |offset| Delivery::new(Position::in_queue("t"), record(offset).payload().cloned());
    tokio::join!(cancel(&ledger, record(1)), cancel(&ledger, in_queue(2)));
    rig.fix();
    for delivery in [record_in("t", 1, 5), record_in("u", 0, 5), in_queue(3)] {
        finish(&ledger, delivery).await;
    }
    finish(&ledger, record(9)).await;
    assert_eq!(rig.runs()[2..], ["t[1]@5", "u[0]@5", "t[0]@3", "t[0]@1", "t[0]@9"]);
}

#[tokio::test(start_paused = true)]
async fn seek_replaces_the_cancelled_messages_that_it_passes_again_and_keeps_their_order() {
    for is_concurrent in [false, true] {
        let rig = Rig::new(Behaviour::Succeed);
        let (_running, ledger) = rig.start(|payments| payments.mode(Mode::Off));
        [5, 6, 7].into_iter().for_each(|offset| drop(ledger.process(record(offset))));
        // Compaction has removed offset 6.
        let calls = [3, 4, 5, 7, 8].into_iter().map(|offset| finish(&ledger, record(offset)));
        if is_concurrent {
            join_all(calls).await;
        } else {
            for call in calls {
                call.await;
            }
        }
        assert_eq!(rig.runs(), ids(3..=8));
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_calls_beyond_the_limit_in_flight_finish_in_order() {
    let rig = Rig::new(Behaviour::Succeed);
    let (_running, ledger) =
        rig.start(|payments| payments.limits(Limits { deliveries: 4, ..Limits::default() }));
    let calls = try_join_all((0..100).map(|offset| ledger.process(record(offset))));
    timeout(5 * HALF_SECOND, calls).await.unwrap_err();
    sleep(60 * SECOND).await;
    assert_eq!(rig.runs(), ids(0..3));
    finish(&ledger, record(100)).await;
    assert_eq!(rig.runs(), ids(0..=100));
}

#[tokio::test(start_paused = true)]
async fn remaining_events_of_a_cancelled_message_run_before_the_next_message() {
    let rig = Rig::new(Behaviour::Succeed);
    let (_running, ledger) = rig.start(|payments| payments.format(JsonArray));
    let list =
        |offset, list: &'static str| Delivery::new(Position::in_log("t", 0, offset), Some(list.into()));
    cancel(&ledger, list(1, r#"[{"id": "a"}, {"id": "b"}]"#)).await;
    sleep(60 * SECOND).await;
    finish(&ledger, list(2, r#"[{"id": "c"}]"#)).await;
    assert_eq!(rig.runs(), ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn cancelled_messages_are_submitted_again_as_one_batch() {
    let (rig, sizes) = (Rig::new(Behaviour::Succeed), Arc::new(Mutex::new(Vec::new())));
    let log = Arc::clone(&sizes);
    let book = move |batch: Vec<MessageId>| {
        log.lock().unwrap().push(batch.len());
        async {}
    };
    let (payments, ledger) = Consumer::from_loop("ledger");
    let payments = payments.id_at("/id").policy(Policy::builder().batch(100, 2 * SECOND).build().unwrap());
    let service = Service::builder(rig.store.clone()).clock(rig.clock.clone());
    let _running = Running::start(service.consume(payments, handler(book)));
    join_all((0..10).map(|offset| cancel(&ledger, record(offset)))).await;
    sleep(60 * SECOND).await;
    finish(&ledger, record(10)).await;
    assert_eq!(*sizes.lock().unwrap(), [10, 1]);
}

#[tokio::test(start_paused = true)]
async fn cancelled_message_that_is_older_than_the_retention_stops_the_service() {
    let rig = Rig::new(Behaviour::Unavailable);
    let (running, ledger) = rig.start(short_retention);
    cancel(&ledger, record(7)).await;
    sleep(40 * SECOND).await;
    // Submitting it again does not make it younger.
    cancel(&ledger, record(8)).await;
    sleep(40 * SECOND).await;
    rig.fix();
    for delivery in [record(9), record(7), record_in("t", 1, 0)] {
        let error = ledger.process(delivery).await.unwrap_err().to_string();
        assert!(error.contains("t[0]@7 was cancelled") && error.contains("retention of 1m"), "{error}");
    }
    let error = format!("{:#}", running.ended().await.unwrap_err());
    assert!(error.contains("t[0]@7 was cancelled"), "{error}");
    assert_eq!(rig.runs(), ids([7, 7]));
}

#[tokio::test(start_paused = true)]
async fn same_offset_may_be_passed_again_after_the_retention() {
    let rig = Rig::new(Behaviour::Fail);
    let (_running, ledger) = rig.start(short_retention);
    cancel(&ledger, record(7)).await;
    sleep(120 * SECOND).await;
    rig.fix();
    for offset in 6..=8 {
        finish(&ledger, record(offset)).await;
    }
    assert_eq!(rig.runs(), ids([7, 6, 7, 8]));
}

#[tokio::test(start_paused = true)]
async fn too_many_cancelled_messages_stop_the_service() {
    for (count, size) in [(100_000, 0), (128, 1 << 20)] {
        let rig = Rig::new(Behaviour::Succeed);
        let (running, ledger) = rig.start(|payments| payments);
        let payload = Bytes::from(vec![b' '; size]);
        let at = |position| Delivery::new(position, Some(payload.clone()));
        // Neither a queue's messages nor repeated offsets add up.
        for _ in 0..128 {
            drop(ledger.process(at(Position::in_queue("q"))));
            drop(ledger.process(at(Position::in_log("t", 0, 0))));
        }
        finish(&ledger, record(0)).await;

        for offset in 1..=count {
            drop(ledger.process(at(Position::in_log("t", i32::from(offset % 2 == 0), offset))));
        }
        let error = ledger.process(record(count + 1)).await.unwrap_err().to_string();
        assert!(error.contains("100000 messages or 128 MiB"), "{error}");
        running.ended().await.unwrap_err();
    }
}

/// Cancels single and concurrent calls at all stages, and again while their messages are submitted again.
#[tokio::test(start_paused = true)]
async fn call_returns_only_after_all_cancelled_messages_before_it() {
    for (index, configure) in ORDERS.into_iter().enumerate() {
        let rig = Rig::new(Behaviour::Succeed);
        let done = Arc::new(Mutex::new(Vec::new()));
        let (log, runs) = (Arc::clone(&done), Arc::clone(&rig.runs));
        let book = move |context: Context| {
            let (log, id) = (Arc::clone(&log), context.key().id().as_str().to_owned());
            let mut runs = runs.lock().unwrap();
            let fails = runs.len().is_multiple_of(8) && !runs.contains(&id);
            runs.push(id.clone());
            async move {
                sleep(Duration::from_millis(100)).await;
                if fails {
                    return Err(Failure::retry("a bug"));
                }
                log.lock().unwrap().push(id);
                Ok(())
            }
        };
        let (payments, ledger) = Consumer::from_loop("ledger");
        let payments = configure(payments.id_at("/id").circuit_breaker(None));
        let service = Service::builder(rig.store.clone()).clock(rig.clock.clone());
        let _running = Running::start(service.consume(payments, Plain(book)));

        let (cancelled, mut next) = (Mutex::new(Vec::new()), 0_i64);
        for round in 0..60_i64 {
            let offsets = next..next + 1 + round % 4;
            next = offsets.end;
            join_all(offsets.map(async |offset: i64| {
                let limit = Duration::from_millis(offset.unsigned_abs().pow(2) * 37 % 1500);
                match timeout(limit, ledger.process(record(offset))).await {
                    Ok(result) => {
                        result.unwrap();
                        let earlier =
                            ids(cancelled.lock().unwrap().iter().copied().filter(|at| *at < offset));
                        let done = done.lock().unwrap();
                        assert!(earlier.iter().all(|id| done.contains(id)), "order {index}, offset {offset}");
                    }
                    Err(_) => cancelled.lock().unwrap().push(offset),
                }
            }))
            .await;
        }
        finish(&ledger, record(next)).await;
        let (mut done, mut all) = (done.lock().unwrap().clone(), ids(0..=next));
        if index > 0 {
            done.sort();
            all.sort();
        }
        assert_eq!(done, all);
        let count = cancelled.lock().unwrap().len();
        assert!(
            (10..140).contains(&count),
            "the test needs both kinds of calls, but cancelled {count} of {next}"
        );
    }
}
