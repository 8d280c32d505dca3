//! A broker's message that must wait moves into the store, and the later messages of its key follow it.
//!
//! The first letter of a message's ID is its record key.

mod expiry;
mod fifo;
mod fixture;
mod in_place;
mod late_syncs;
mod lock_timeouts;
mod offload;
mod settings;

use einmal::outbox::{Bound, Outbox};
use einmal::worker::{DurableRetries, Lanes, Limits};
use einmal::{Answers, Context, DedupStore, Failure, Mode, ModeSwitch, Policy, Reply};
use einmal_testkit::{Fault, FaultyStore, Method, Settlement};

use self::fixture::{Scene, push, record};
use crate::common::controlled::{ALL_LANES, MINUTE, assert_degraded};
use crate::common::*;

const ORDERED: [Lanes; 2] = [Lanes::Partition, Lanes::Key];

#[tokio::test]
async fn waiting_message_delays_only_its_own_key() {
    let failures: [fn() -> Failure; 3] =
        [|| Failure::retry("bug"), || Failure::unavailable("down"), || Failure::snooze(3 * SECOND)];
    for (lanes, failure) in ORDERED.into_iter().flat_map(|lanes| failures.map(|failure| (lanes, failure))) {
        let scene = Scene { failure, ..Scene::failing("a1") };
        let mut running = scene.start(scene.builder(lanes));
        push(&mut running, "a1 b1 a2 a1 a2 b2 a3").await;
        assert_eq!((scene.done().as_str(), scene.stored().await), ("b1 b2", 3), "{lanes:?}");
        let summary = running.worker.summary();
        assert_eq!((summary.received, summary.ran_ok, summary.not_yet, summary.duplicate), (7, 2, 3, 2));
        assert_eq!(running.source.settled().len(), 7);

        scene.heal().await;
        push(&mut running, "a4").await;
        assert_eq!((scene.done().as_str(), scene.stored().await), ("b1 b2 a1 a2 a3 a4", 0));
    }
}

#[tokio::test]
async fn message_is_overtaken_without_lanes_without_a_key_or_on_request() {
    for (lanes, has_key, overtake) in
        [(Lanes::None, true, false), (Lanes::Partition, false, false), (Lanes::Key, true, true)]
    {
        let scene = Scene::failing("a1");
        let mut running =
            scene.start(scene.builder(lanes).durable_retries(DurableRetries::default().overtake(overtake)));
        for id in ["a1", "a2"] {
            running.source.push(if has_key { record(id) } else { delivery(0, id) });
        }
        run_until_idle().await;
        assert_eq!(running.source.settled().len(), 2);
        scene.heal().await;
        assert_eq!(scene.done(), "a2 a1");
    }
}

#[tokio::test]
async fn partition_that_comes_back_loads_the_keys_that_were_held_meanwhile() {
    for lanes in ORDERED {
        let scene = Scene::failing("a1");
        let (mut first, mut second) = (scene.start(scene.builder(lanes)), scene.start(scene.builder(lanes)));
        push(&mut first, "a0").await;
        first.source.lose();
        push(&mut second, "a1").await;
        first.source.reassign();
        push(&mut first, "a2 b1").await;
        scene.heal().await;
        assert_eq!(scene.done(), "a0 b1 a1 a2");
    }
}

#[tokio::test]
async fn redelivery_of_a_message_that_the_old_owner_stored_late_does_not_run() {
    for lanes in ALL_LANES {
        let scene = Scene::failing("a1");
        let without_backoff = || scene.builder(lanes).policy(policy().build().unwrap());
        let (mut old, mut new) = (scene.start(without_backoff()), scene.start(without_backoff()));
        push(&mut new, "b1").await;
        old.source.push(record("a1"));
        old.source.end();
        drive(&scene.rig.clock, old.ended()).await.unwrap();
        push(&mut new, "a1 a2").await;
        assert_eq!((scene.rig.calls.count("a1"), new.worker.summary().duplicate), (1, 1), "{lanes:?}");
        assert!(scene.store.get(&key("a1")).await.unwrap().unwrap().is_accepted());
        scene.heal().await;
        assert_eq!(scene.done(), if lanes == Lanes::None { "b1 a2 a1" } else { "b1 a1 a2" });
    }
}

/// A server that has lost its replica can read entries that a failover would undo.
#[tokio::test]
async fn redelivery_of_a_stored_message_is_settled_only_after_a_confirmed_write() {
    for lanes in ALL_LANES {
        let scene = Scene::failing("a1");
        let without_backoff = || scene.builder(lanes).policy(policy().build().unwrap());
        let (mut old, mut new) = (scene.start(without_backoff()), scene.start(without_backoff()));
        push(&mut new, "b1").await;
        old.source.push(record("a1"));
        old.source.end();
        drive(&scene.rig.clock, old.ended()).await.unwrap();
        scene.store.faults().settles_down(true);
        push(&mut new, "a1").await;
        assert_eq!(new.source.settled().len(), 1, "{lanes:?}");
        scene.store.faults().settles_down(false);
        scene.heal().await;
        assert_eq!(drive(&scene.rig.clock, new.source.wait_all()).await, [Settlement::Settled; 2]);
        assert_eq!(scene.done(), "b1 a1");
    }
}

#[tokio::test]
async fn finished_and_conflicting_duplicates_pass_a_held_key() {
    let scene = Scene::failing("a2");
    let mut running = scene.start(scene.builder(Lanes::Partition));
    push(&mut running, "a1 a2 a1").await;
    running.source.push(record("a9").with_headers(vec![header("message-id", "a2")]));
    push(&mut running, "a3 b1").await;
    let summary = running.worker.summary();
    assert_eq!((summary.duplicate, summary.conflict, summary.in_flight), (1, 1, 0));
    scene.heal().await;
    assert_eq!(scene.done(), "a1 b1 a2 a3");
}

#[tokio::test]
async fn failed_store_call_loses_and_reorders_nothing() {
    for fault in [Fault::ErrorBefore, Fault::ErrorAfter, Fault::ReplyLost] {
        for (method, nth) in (1..=6).flat_map(|nth| [(Method::SettleMany, nth), (Method::Get, nth)]) {
            let scene = Scene::failing("a2");
            scene.store.faults().at(method, nth, fault);
            let mut running = scene.start(scene.builder(Lanes::Partition));
            push(&mut running, "a1 a2 a3 a4").await;
            assert_eq!(drive(&scene.rig.clock, running.source.wait_all()).await, [Settlement::Settled; 4]);
            scene.heal().await;
            assert_eq!(scene.done(), "a1 a2 a3 a4", "{fault:?} in {method:?} {nth}");
        }
    }
}

#[tokio::test]
async fn batch_that_waits_is_stored_after_one_run() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let scene = Scene::failing("");
        let calls = scene.rig.calls.clone();
        let handler = move |batch: Vec<Context>| {
            calls.append(batch.len().to_string());
            std::future::ready(Err::<Answers, _>(Failure::snooze(MINUTE)))
        };
        let mut running = run(scene.builder(lanes).build_batch(scene.store.clone(), handler).unwrap());
        push(&mut running, "a1 b1 a2 c1").await;
        scene.rig.wait(SECOND).await;
        assert_eq!((scene.rig.calls.lines(), scene.stored().await), (vec!["4".to_owned()], 4));
    }
}

#[tokio::test]
async fn bisected_batch_does_not_run_a_follower() {
    let scene = Scene::failing("a1");
    let inner = scene.clone();
    let handler = move |batch: Vec<Context>| {
        std::future::ready(
            batch.iter().map(|context| inner.call(context).map(Ok)).collect::<Result<Answers, _>>(),
        )
    };
    let mut running = run(scene.builder(Lanes::Partition).build_batch(scene.store.clone(), handler).unwrap());
    push(&mut running, "a1 b1 b2 a2 b3 a3").await;
    scene.rig.wait(SECOND).await;
    scene.heal().await;
    assert_eq!(scene.done(), "b1 b2 b3 a1 a2 a3");
}

#[tokio::test]
async fn full_queue_applies_backpressure_says_why_and_drains() {
    let scene = Scene::failing("a1");
    let retries = DurableRetries::default().limit(Bound { messages: 2, ..Bound::default() });
    let limits = Limits { deliveries: 3, waiting: 1, ..Limits::default() };
    let builder = scene.builder(Lanes::Partition).durable_retries(retries).limits(limits);
    let mut running = scene.start(builder.stalled_after(10 * SECOND));
    push(&mut running, "a1 a2 a3 a4 a5 a6 a7").await;
    scene.rig.wait(20 * SECOND).await;
    assert_eq!((scene.stored().await, running.source.settled().len()), (2, 2));
    assert!(running.source.taken() <= 5);
    assert_degraded(&running, &["limit of 2 messages"]);
    scene.heal().await;
    drive(&scene.rig.clock, running.source.wait_all()).await;
    scene.heal().await;
    assert_eq!(scene.done(), "a1 a2 a3 a4 a5 a6 a7");
    assert!(!running.worker.health().has_issue("retry queue"));
}

#[tokio::test]
async fn waiting_messages_do_not_fill_the_outbox() {
    let scene = Scene::failing("a1");
    let outbox = Outbox::new(["out"]).total(Bound { messages: 2, ..Bound::default() });
    let mut running = scene.start(scene.builder(Lanes::Key).outbox(outbox));
    push(&mut running, "a1 a2 a3").await;
    scene.rig.wait(2 * SECOND).await;
    push(&mut running, "b1").await;
    assert_eq!(scene.done(), "b1");
}

#[tokio::test]
async fn oversized_message_waits_in_place_and_keeps_its_order() {
    for (large, stored) in [("a1", 0), ("a2", 1)] {
        let scene = Scene::failing("a1");
        let mut running = scene.start(scene.builder(Lanes::Key));
        for id in ["a1", "a2", "a3", "b1"] {
            let padding = vec![b' '; if id == large { 16 << 20 } else { 0 }];
            running.source.push(
                record(id)
                    .with_headers(vec![header("message-id", id), ("padding".into(), Some(padding.into()))]),
            );
        }
        scene.rig.wait(40 * SECOND).await;
        assert_eq!(scene.stored().await, stored);
        assert!(running.worker.health().has_issue("retry queue"));
        scene.heal().await;
        drive(&scene.rig.clock, running.source.wait_all()).await;
        assert_eq!(scene.done(), "b1 a1 a2 a3");
    }
}

#[tokio::test]
async fn nothing_is_stored_until_deduplication_is_enforced() {
    for mode in [Mode::Observe, Mode::Off] {
        let (scene, switch) = (Scene::failing("a1"), ModeSwitch::from(mode));
        let mut running = scene.start(scene.builder(Lanes::Partition).mode(switch.clone()));
        push(&mut running, "a1 a2").await;
        scene.rig.wait(2 * SECOND).await;
        assert_eq!((scene.stored().await, running.source.settled().len()), (0, 0));
        switch.set(Mode::Enforce);
        scene.rig.wait(2 * SECOND).await;
        assert_eq!((scene.stored().await, running.source.settled().len()), (2, 2));
    }
}

#[tokio::test]
async fn retry_sees_the_same_message_and_its_dead_letter_reaches_the_broker() {
    let scene = Scene::failing("");
    let seen = scene.rig.calls.clone();
    let handler = move |context: Context| {
        let (delivery, json) = (context.delivery(), context.json::<u32>().ok());
        let content = (delivery.headers(), delivery.key(), delivery.payload(), delivery.position());
        seen.append(format!("{content:?} {json:?} {:?}", delivery.traceparent()));
        std::future::ready(Err::<Reply, _>(Failure::retry("bug")))
    };
    let builder = scene.builder(Lanes::Partition).policy(Policy::builder().max_attempts(2).build().unwrap());
    let mut running = run(builder.build(scene.store.clone(), handler).unwrap());
    let trace = header("traceparent", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01");
    let headers = vec![header("message-id", "a1"), trace, ("empty".into(), None)];
    running.source.push(record("a1").with_headers(headers).with_json("7".into()));
    run_until_idle().await;
    assert_eq!(scene.stored().await, 1);
    scene.heal().await;
    let seen = scene.rig.calls.lines();
    assert_eq!(seen[0], seen[1]);
    assert_eq!(scene.rig.dead_ids(), ["a1"]);
}

#[tokio::test]
async fn healthy_traffic_needs_no_extra_call() {
    for lanes in ALL_LANES {
        let mut calls = Vec::new();
        for retries in [None, Some(DurableRetries::default())] {
            let scene = Scene::failing("");
            let mut running = scene.start(scene.builder(lanes).durable_retries(retries));
            push(&mut running, "a1").await;
            let count = |store: &FaultyStore<_>| {
                [Method::Get, Method::ClaimMany, Method::SettleMany]
                    .map(|method| store.faults().calls(method))
                    .iter()
                    .sum::<u64>()
            };
            let before = count(&scene.store);
            push(&mut running, "a1 a2 b1 c1 b2").await;
            calls.push(count(&scene.store) - before);
        }
        assert_eq!(calls[0], calls[1], "{lanes:?}");
    }
}

#[tokio::test]
async fn concurrent_handovers_share_a_call() {
    let scene = Scene::failing("a1 b1 c1 d1");
    let (mut running, faults) = (scene.start(scene.builder(Lanes::Key)), scene.store.faults());
    push(&mut running, "a1 b1 c1 d1").await;
    let before = faults.calls(Method::SettleMany);
    faults.at(Method::SettleMany, 1, Fault::HangBefore);
    push(&mut running, "a2 b2 c2 d2").await;
    assert_eq!(running.source.settled().len(), 4, "nothing is settled before it is stored");
    faults.release();
    run_until_idle().await;
    assert_eq!((scene.stored().await, faults.calls(Method::SettleMany) - before), (8, 2));
}
