//! A store that can confirm a write before its sync has finished, as Redis with `appendfsync everysec` does.

use std::time::Duration;

use einmal::__private::SafeWrites;
use einmal::worker::{Lanes, Limits, WorkerBuilder};
use einmal::{Clock, DedupStore, Failure};
use einmal_testkit::{Method, Settlement};

use super::fixture::{Scene, push, record};
use crate::common::controlled::{ALL_LANES, Rig, assert_degraded, health};
use crate::common::*;

/// The last moment at which no stored message may be settled.
const TOO_EARLY: Duration = Duration::from_millis(1999);

/// The failure is not retried during a test.
fn scene(failure: fn() -> Failure) -> Scene {
    let scene = Scene { failure, ..Scene::failing("a1") };
    scene.store.local_state().unwrap().record_late_syncs();
    scene
}

fn retry() -> Failure {
    Failure::retry_after(3600 * SECOND)
}

fn with_defaults(scene: &Scene, lanes: Lanes) -> WorkerBuilder<Rig> {
    WorkerBuilder::new(scene.rig.clone(), config(lanes))
}

async fn advance(scene: &Scene, time: Duration) {
    scene.rig.clock.advance(time);
    run_until_idle().await;
}

#[tokio::test]
async fn stored_message_is_settled_two_seconds_later_and_delays_no_other() {
    for lanes in ALL_LANES {
        let scene = scene(retry);
        // Any capacity that a stored message retained would stop the others.
        let limits = Limits { deliveries: 1, handlers: 1, ..Limits::default() };
        let mut running = scene.start(with_defaults(&scene, lanes).limits(limits));
        for id in ["a1", "a2", "a1", "b1"] {
            push(&mut running, id).await;
        }
        let (stored, others) = if lanes == Lanes::None { (1, vec![1, 3]) } else { (2, vec![3]) };
        advance(&scene, TOO_EARLY).await;
        assert_eq!((scene.stored().await, running.source.settled()), (stored, others), "{lanes:?}");
        advance(&scene, 2 * SECOND - TOO_EARLY).await;
        assert_eq!(running.source.settled().len(), 4, "{lanes:?}");
        let summary = running.worker.summary();
        assert_eq!((summary.not_yet, summary.duplicate, summary.in_flight), (stored, 1, 0));
    }
}

#[tokio::test]
async fn dead_letter_that_holds_its_key_is_settled_two_seconds_later() {
    let scene = scene(|| Failure::reject("no tax rate"));
    let mut running = scene.start(with_defaults(&scene, Lanes::Partition).order_by_key());
    push(&mut running, "a1 a2 b1").await;
    advance(&scene, TOO_EARLY).await;
    assert_eq!((scene.done().as_str(), running.source.settled()), ("b1", vec![2]));
    advance(&scene, 2 * SECOND - TOO_EARLY).await;
    assert_eq!((scene.done().as_str(), running.source.settled().len()), ("b1", 3));
}

#[tokio::test]
async fn shutdown_waits_for_the_acks_but_a_lost_assignment_drops_them() {
    for (is_lost, expected) in [(false, Settlement::Settled), (true, Settlement::Dropped)] {
        let scene = scene(retry);
        let mut running = scene.start(with_defaults(&scene, Lanes::Partition));
        let handle = running.source.push(record("a1"));
        run_until_idle().await;
        if is_lost {
            running.source.lose();
        }
        let began = scene.rig.clock.monotonic();
        running.shutdown.cancel();
        let summary = drive(&scene.rig.clock, running.ended()).await.unwrap();
        assert_eq!((handle.fate(), scene.rig.clock.monotonic() - began), (expected, 2 * SECOND));
        assert_eq!((summary.unsettled, summary.in_flight), (is_lost.into(), 0));
    }
}

#[tokio::test]
async fn acks_wait_through_an_outage_and_for_the_repeated_writes() {
    let scene = scene(retry);
    let mut running = scene.start(with_defaults(&scene, Lanes::Partition));
    push(&mut running, "a1 a2").await;
    let faults = scene.store.faults();
    faults.down(true);
    scene.rig.wait(10 * SECOND).await;
    assert_degraded(&running, &["stored messages are not acknowledged yet"]);

    scene.store.local_state().unwrap().record_connection();
    faults.down(false);
    let writes = faults.calls(Method::SettleMany);
    advance(&scene, SECOND).await;
    assert!(faults.calls(Method::SettleMany) > writes);
    advance(&scene, TOO_EARLY).await;
    assert_eq!(running.source.settled(), [0; 0]);
    advance(&scene, 2 * SECOND - TOO_EARLY).await;
    assert_eq!((scene.stored().await, running.source.settled()), (2, vec![0, 1]));
    assert!(!health(&running).reasons.join("").contains("not acknowledged"));
}

#[tokio::test]
async fn acks_wait_for_a_check_that_began_after_their_writes() {
    let scene = Scene { failure: retry, ..Scene::failing("a1") };
    let checks = scene.store.local_state().unwrap().write_checks();
    let pass =
        |before_check| checks.record(Some(SafeWrites { before_check, reason: "the replica is behind" }));
    let mut running = scene.start(scene.builder(Lanes::Partition));
    let earlier = checks.begin();
    pass(0);
    push(&mut running, "a1").await;
    let between = checks.begin();
    push(&mut running, "a2 b1").await;

    pass(earlier);
    scene.rig.wait(10 * SECOND).await;
    assert_eq!(running.source.settled(), [2]);
    assert_degraded(&running, &["not acknowledged yet, because the replica is behind"]);
    pass(between);
    scene.rig.wait(2 * SECOND).await;
    assert_eq!(running.source.settled().len(), 2);

    // The store has stopped waiting for its replica.
    checks.record(None);
    scene.rig.wait(2 * SECOND).await;
    assert_eq!(running.source.settled().len(), 3);
    assert!(!health(&running).reasons.join("").contains("not acknowledged"));
}
