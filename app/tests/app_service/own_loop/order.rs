//! The order of concurrent calls of `process`.

use std::sync::{Arc, Mutex};

use einmal_app::einmal::worker::Limits;
use einmal_app::{Consumer, Delivery, MemoryStore, MessageId, Position, Processor, Service, handler};
use einmal_test_support::logs::Logs;
use futures_util::future::{join_all, try_join_all};
use futures_util::stream::{self, FuturesUnordered, StreamExt};

use super::durable_retries::{by_key, in_log, in_queue, message};
use super::{Behaviour, Loop, Rig, SECOND, ids, record};

/// More than the worker's limit on deliveries in flight, and than the cooperative budget of a task.
const CALLS: i64 = 1500;

/// Passes `CALLS` messages to `call`, first from a partition and then from a queue.
async fn assert_order(call: impl AsyncFn(&Processor, Vec<Delivery>)) {
    let queued = |offset| Delivery::new(Position::in_queue("q"), record(offset).payload().cloned());
    for deliveries in [(0..CALLS).map(record).collect(), (0..CALLS).map(queued).collect()] {
        let runs = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&runs);
        let book = move |id: MessageId| {
            log.lock().unwrap().push(id.as_str().to_owned());
            async {}
        };
        let (payments, ledger) = Consumer::from_loop("ledger");
        let service = Service::builder(MemoryStore::default()).consume(payments.id_at("/id"), handler(book));
        let (_, running) = service.start().await.unwrap();
        running.run_until(call(&ledger, deliveries)).await.unwrap();
        let runs = runs.lock().unwrap();
        let misplaced = runs.iter().zip(ids(0..CALLS)).filter(|(run, id)| *run != id).count();
        assert_eq!((runs.len(), misplaced), (ids(0..CALLS).len(), 0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joined_calls_run_in_order() {
    assert_order(async |ledger, deliveries| {
        try_join_all(deliveries.into_iter().map(|delivery| ledger.process(delivery))).await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_in_a_stream_run_in_order() {
    assert_order(async |ledger, deliveries| {
        let calls = stream::iter(deliveries).map(|delivery| ledger.process(delivery));
        calls.buffer_unordered(300).for_each(async |result| result.unwrap()).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spawned_calls_run_in_order() {
    assert_order(async |ledger, deliveries| {
        let tasks: Vec<_> =
            deliveries.into_iter().map(|delivery| tokio::spawn(ledger.process(delivery))).collect();
        for task in tasks {
            task.await.unwrap().unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn calls_run_in_order_whichever_is_polled_first() {
    assert_order(async |ledger, deliveries| {
        let calls: Vec<_> = deliveries.into_iter().map(|delivery| ledger.process(delivery)).collect();
        let calls: FuturesUnordered<_> = calls.into_iter().rev().collect();
        calls.for_each(async |result| result.unwrap()).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn call_starts_only_when_it_or_a_later_one_is_polled() {
    let rig = Rig::new(Behaviour::Succeed);
    let (_running, ledger) =
        rig.start(|payments| payments.limits(Limits { deliveries: 1, ..Limits::default() }));
    let [first, second, third] = [0, 1, 2].map(|offset| ledger.process(record(offset)));
    tokio::time::sleep(10 * SECOND).await;
    assert!(rig.runs().is_empty());
    second.await.unwrap();
    tokio::time::sleep(10 * SECOND).await;
    assert_eq!(rig.runs(), ids(0..2));
    assert!(join_all([first, third]).await.iter().all(Result::is_ok));
    assert_eq!(rig.runs(), ids(0..3));
}

#[tokio::test(start_paused = true)]
async fn concurrency_that_the_default_order_defeats_is_reported_with_a_remedy_that_works() {
    /// Returns the seconds that 32 concurrent calls take, and the warnings about `concurrency`.
    async fn run(configure: fn(Loop) -> Loop, delivery: fn(i64) -> Delivery) -> (u64, Vec<String>) {
        let (rig, logs, began) = (Rig::new(Behaviour::Succeed), Logs::default(), tokio::time::Instant::now());
        let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
        let (_running, ledger) = rig.start(|payments| configure(payments.concurrency(32)));
        try_join_all((0..32).map(|offset| ledger.process(delivery(offset)))).await.unwrap();
        (began.elapsed().as_secs(), logs.lines(&["`concurrency(32)`"]))
    }
    let keyed = |offset| message(in_log(offset), &offset.to_string(), &offset.to_string());
    let work = |offset| message(in_queue(offset), "payments", &offset.to_string());
    let spread = |offset| super::record_in("t", i32::try_from(offset).unwrap(), 0);

    for (delivery, remedy) in [(keyed as fn(_) -> _, "`order_by_key()`"), (work, "`unordered()`")] {
        let (seconds, warnings) = run(|payments| payments, delivery).await;
        assert_eq!((seconds, warnings.len()), (32, 1));
        assert!(warnings[0].contains(remedy), "{warnings:?}");
    }
    assert_eq!(run(Loop::order_by_key, keyed).await, (1, vec![]));
    assert_eq!(run(|payments| payments.unordered(), work).await, (1, vec![]));
    assert_eq!(run(by_key, work).await, (32, vec![]));
    assert_eq!(run(|payments| payments, spread).await, (1, vec![]));
    assert_eq!(run(Loop::strict_partition_order, keyed).await, (32, vec![]));
}
