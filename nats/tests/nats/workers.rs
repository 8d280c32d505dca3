//! Deadlines, order, IDs and the hand-over between workers.

use std::future::ready;
use std::sync::{Arc, Mutex};

use einmal::worker::Lanes;
use einmal::{Context, Failure, IdSource, Identify, MemoryStore, Policy};
use einmal_nats::POSITION_HEADER;
use einmal_tests::running::{Running, Runs};
use serde_json::json;

use crate::broker_support::sleeping;
use crate::fixture::{Nats, SECOND, builder, start, until_healthy};

/// The workers have separate stores, so only the extended deadline prevents a second run.
#[tokio::test]
async fn handler_three_times_as_long_as_the_deadline_runs_once_with_two_workers() {
    let case = async |settings| {
        let Some(nats) = Nats::start("").await else { return };
        nats.create_consumer(settings).await;
        nats.send_numbered(0..4).await;
        let runs = Runs::default();
        let [a, b] = [(); 2].map(|()| start(nats.config(), sleeping(6 * SECOND, &runs)));
        nats.until_settled().await;
        assert_eq!((nats.deliveries().await, runs.once().unwrap().len()), (4, 4));
        tokio::try_join!(a.stop(), b.stop()).unwrap();
    };
    let [short, long] = [2 * SECOND, 60 * SECOND].map(|wait| wait.as_nanos());
    tokio::join!(
        case(json!({ "ack_wait": short })),
        case(json!({ "ack_wait": long, "backoff": [short, long], "max_deliver": 50 }))
    );
}

#[tokio::test]
async fn subjects_run_in_order_and_a_retry_uses_no_delivery() {
    let Some(nats) = Nats::start("").await else { return };
    nats.send_numbered(0..90).await;
    let seen = Arc::new(Mutex::new(Vec::new()));
    let record = Arc::clone(&seen);
    let handler = move |context: Context| {
        let n: usize = context.key().id().as_str().parse().unwrap();
        if (n, context.attempt()) == (4, 1) {
            return ready(Err(Failure::retry_after(SECOND / 10)));
        }
        record.lock().unwrap().push((context.delivery().key().cloned().unwrap(), n));
        ready(Ok(()))
    };
    let worker = builder(nats.config().declare()).lanes(Lanes::Key);
    let _running = Running::start(worker.build(MemoryStore::default(), handler).unwrap());
    nats.until_settled().await;
    assert_eq!(nats.deliveries().await, 90);
    let mut seen = seen.lock().unwrap();
    seen.sort_by_key(|(subject, _)| subject.clone());
    assert!(seen.len() == 90 && seen.is_sorted() && seen[0].0 == "orders.0", "{seen:?}");
}

#[tokio::test]
async fn long_wait_uses_one_delivery_and_the_position_is_a_stable_id() {
    let Some(nats) = Nats::start("").await else { return };
    for _ in 0..2 {
        nats.send("orders.a", &[(POSITION_HEADER, "forwarded")], b"{}").await;
    }
    let runs = Runs::default();
    let record = runs.clone();
    let handler = move |context: Context| {
        record.note(context.key().id().as_str());
        ready(if context.attempt() == 1 { Err(Failure::retry_after(2 * SECOND)) } else { Ok(()) })
    };
    let worker = builder(nats.config().declare().ack_wait(3600 * SECOND))
        .policy(Policy::builder().max_wait(SECOND / 2).build().unwrap())
        .identify(Identify::new([IdSource::header(POSITION_HEADER)]));
    let _running = Running::start(worker.build(MemoryStore::default(), handler).unwrap());
    nats.until_settled().await;
    assert_eq!((nats.deliveries().await, runs.ids(), runs.again()), (4, 2, 2));
}

#[tokio::test]
async fn consumer_limits_on_requests_are_respected() {
    let Some(nats) = Nats::start("").await else { return };
    for settings in [
        json!({ "max_batch": 3, "max_expires": 100_000_000 }),
        json!({ "max_bytes": 1000 }),
        json!({ "max_ack_pending": 1 }),
    ] {
        nats.create_consumer(settings).await;
        nats.send_numbered(0..200).await;
        let runs = Runs::default();
        let running = start(nats.config(), runs.counter());
        nats.until_settled().await;
        assert_eq!(runs.once().unwrap().len(), 200);
        until_healthy(&running).await;
        running.stop().await.unwrap();
        nats.delete_consumer().await;
    }
}

/// A request that waited a second for the rest of its batch would exceed the test's timeout.
#[tokio::test]
async fn last_free_slot_of_max_ack_pending_is_used_without_waiting_for_a_full_batch() {
    let Some(nats) = Nats::start("").await else { return };
    nats.create_consumer(json!({ "max_ack_pending": 2, "ack_wait": (3600 * SECOND).as_nanos() })).await;
    nats.send_numbered(0..151).await;
    // Another client takes the first message, and never acknowledges it.
    let request = async_nats::Request::new().inbox("other".into());
    nats.client.send_request("$JS.API.CONSUMER.MSG.NEXT.orders.billing", request).await.unwrap();
    let runs = Runs::default();
    let running = start(nats.config(), runs.counter());
    running.until("the other messages", || Ok(runs.ids() == 150)).await.unwrap();
}

/// NATS 2.9 drops such a request without a status. Waiting for one would outlast the batch's deadline.
#[tokio::test]
async fn request_that_expires_during_its_batch_causes_no_redelivery() {
    let Some(nats) = Nats::start("").await else { return };
    nats.create_consumer(json!({ "max_expires": 1_000_000, "ack_wait": (4 * SECOND).as_nanos() })).await;
    for n in 0..200 {
        nats.send("orders.a", &[("Nats-Msg-Id", &n.to_string())], &vec![0; 32 << 10]).await;
    }
    let _running = start(nats.config(), Runs::default().counter());
    nats.until_settled().await;
    assert_eq!(nats.deliveries().await, 200);
}
