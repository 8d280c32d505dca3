//! Tests that the circuit breaker protects good messages during an outage, and still lets poison messages end.

use einmal::worker::{CircuitBreaker, Lanes, WorkerBuilder};
use einmal::{Failure, Mode};

use crate::common::controlled::*;
use crate::common::*;

fn with_breaker(rig: &Rig, lanes: Lanes) -> WorkerBuilder<Rig> {
    rig.builder(lanes).circuit_breaker(CircuitBreaker::default())
}

/// Sends 60 messages during a two-minute outage, and returns how many were dead-lettered.
async fn lost_in_outage(lanes: Lanes, partitions: i32, in_batches: bool, failure: fn() -> Failure) -> usize {
    let rig = Rig::default();
    let start = if in_batches { Rig::start_batch } else { Rig::start };
    let mut running = start(&rig, with_breaker(&rig, lanes).stalled_after(MINUTE), failure);
    rig.set_down(true);
    let handles = push_many(&mut running, "m", 60, partitions);
    rig.wait(2 * MINUTE).await;
    assert_degraded(&running, &["connection refused"]);
    assert!(!running.worker.health().has_issue("no progress"));
    rig.set_down(false);
    assert!(rig.settle(&running, &handles).await < MINUTE);
    rig.wait(MINUTE).await;
    assert_eq!(health(&running).reasons, [""; 0]);
    let lost = rig.dead_ids().len();
    assert_eq!(running.worker.summary().ran_ok, 60 - lost as u64);
    lost
}

#[tokio::test]
async fn outage_with_plain_errors_loses_at_most_the_head_of_a_single_partition() {
    for in_batches in [false, true] {
        for lanes in ALL_LANES {
            assert_eq!(lost_in_outage(lanes, 3, in_batches, plain_error).await, 0, "{lanes:?}");
        }
        assert_eq!(lost_in_outage(Lanes::Partition, 1, in_batches, plain_error).await, 1);
    }
}

#[tokio::test]
async fn outage_with_unavailable_loses_no_message() {
    for in_batches in [false, true] {
        for (lanes, partitions) in
            [(Lanes::None, 3), (Lanes::Key, 3), (Lanes::Partition, 3), (Lanes::Partition, 1)]
        {
            assert_eq!(lost_in_outage(lanes, partitions, in_batches, unavailable).await, 0, "{lanes:?}");
        }
    }
}

#[tokio::test]
async fn messages_that_wait_for_an_unavailable_dependency_do_not_hold_up_others() {
    let rig = Rig::default();
    let mut running = rig.start(with_breaker(&rig, Lanes::None), unavailable);
    rig.set_down(true);
    let _waiting = push_many(&mut running, "m", 50, 1);
    rig.wait(MINUTE).await;
    assert!(!running.worker.health().has_issue("circuit breaker"));
    let _others = push_many(&mut running, "independent", 10, 1);
    // The clock does not advance.
    yield_until(|| running.worker.summary().ran_ok == 10).await;
}

#[tokio::test]
async fn partitions_that_wait_for_their_own_retry_delay_do_not_open_the_breaker() {
    let rig = Rig::default();
    let mut running = rig.start(with_breaker(&rig, Lanes::Partition), || Failure::retry_after(5 * MINUTE));
    rig.set_down(true);
    let _stuck = push_many(&mut running, "m", 199, 199);
    rig.wait(SECOND).await;
    assert_eq!(rig.call_count(), 199);
    let _healthy = running.source.push(delivery_from(199, 0, "independent"));
    // The clock does not advance.
    yield_until(|| running.worker.summary().ran_ok == 1).await;
}

#[tokio::test]
async fn open_breaker_probes_different_messages_with_backoff_and_resumes_gradually() {
    for mode in [Mode::Enforce, Mode::Observe, Mode::Off] {
        let rig = Rig::default();
        let mut running = rig.start(with_breaker(&rig, Lanes::None).concurrency(1).mode(mode), plain_error);
        rig.set_down(true);
        let handles = push_many(&mut running, "m", 100, 1);
        rig.wait(MINUTE).await;
        assert_degraded(
            &running,
            &["circuit breaker has been open for", "`durable_retries`", "connection refused"],
        );
        // Five failures, and probes after 1, 3, 7, 15, 25, 35, 45 and 55 s.
        let mut calls = rig.calls.lines();
        calls.sort();
        calls.dedup();
        assert_eq!((rig.call_count(), calls.len()), (13, 13), "{mode}");
        rig.set_down(false);
        drive(&rig.clock, rig.calls.wait_len(14)).await;
        run_until_idle().await;
        assert_eq!(rig.call_count(), 16, "only two messages start directly after the probe");
        assert!(rig.settle(&running, &handles).await <= 5 * SECOND);
    }
}

#[tokio::test]
async fn single_poison_message_is_dead_lettered_without_opening_the_breaker() {
    for lanes in ALL_LANES {
        let rig = Rig::default();
        let mut running = rig.start(with_breaker(&rig, lanes), plain_error);
        let took = rig.process(&mut running, "poison", 1, 1).await;
        assert!(took <= 16 * SECOND && !running.worker.health().has_issue("circuit breaker"));
        assert_eq!((rig.dead_ids(), rig.call_count()), (vec!["poison0".to_owned()], 5));
    }
}

#[tokio::test]
async fn run_of_poison_messages_is_dead_lettered_after_max_open() {
    for lanes in ALL_LANES {
        let rig = Rig::default();
        let breaker = CircuitBreaker::default().max_open(MINUTE);
        let mut running = rig.start(rig.builder(lanes).circuit_breaker(breaker), plain_error);
        let mut handles = push_many(&mut running, "poison", 8, 1);
        rig.wait(50 * SECOND).await;
        assert!(rig.dead_ids().len() <= 1);
        handles.extend(push_many(&mut running, "m", 1, 1));
        assert!(rig.settle(&running, &handles).await < 4 * MINUTE, "{lanes:?}");
        assert_eq!((rig.dead_ids().len(), running.worker.summary().ran_ok), (8, 1));
    }
}

#[tokio::test]
async fn good_messages_overtake_poison_messages_and_do_not_keep_them_alive() {
    for lanes in [Lanes::None, Lanes::Partition] {
        let rig = Rig::default();
        let breaker = CircuitBreaker::default().max_open(2 * MINUTE);
        let mut running = rig.start(rig.builder(lanes).circuit_breaker(breaker), plain_error);
        let mut handles = push_many(&mut running, "poison", 20, 20);
        for round in 1..=5 {
            rig.wait(35 * SECOND).await;
            handles.push(running.source.push(delivery_from(99, round, &format!("good{round}"))));
            rig.wait(25 * SECOND).await;
            assert_eq!(running.worker.summary().ran_ok, round as u64, "{lanes:?}");
        }
        assert_eq!(rig.dead_ids().len(), 20, "{lanes:?}");
    }
}

#[tokio::test]
async fn second_outage_gets_the_whole_of_max_open() {
    let rig = Rig::default();
    let mut running = rig.start(with_breaker(&rig, Lanes::None), plain_error);
    for prefix in ["first", "second"] {
        rig.set_down(true);
        let handles = push_many(&mut running, prefix, 10, 1);
        rig.wait(4 * MINUTE).await;
        rig.set_down(false);
        rig.settle(&running, &handles).await;
    }
    assert_eq!(running.worker.summary().ran_ok, 20);
}

#[tokio::test]
async fn open_breaker_does_not_delay_shutdown() {
    for lanes in ALL_LANES {
        let rig = Rig::default();
        let mut running = rig.start(with_breaker(&rig, lanes), plain_error);
        rig.set_down(true);
        let _handles = push_many(&mut running, "m", 30, 3);
        rig.wait(30 * SECOND).await;
        running.shutdown.cancel();
        // The clock does not advance.
        assert_eq!(with_timeout(running.ended()).await.unwrap().unsettled, 30);
    }
}

#[tokio::test]
async fn open_breaker_does_not_delay_a_revocation() {
    for lanes in ALL_LANES {
        let rig = Rig::default();
        let mut running = rig.start(with_breaker(&rig, lanes), plain_error);
        rig.set_down(true);
        let _handles = push_many(&mut running, "m", 30, 3);
        rig.wait(30 * SECOND).await;
        running.source.close();
        // The clock does not advance.
        yield_until(|| running.worker.summary().unsettled == 30).await;
    }
}

#[test]
fn breaker_setting_out_of_range_names_its_field() {
    let rig = Rig::default();
    let builder = rig.builder(Lanes::None).circuit_breaker(CircuitBreaker::default().failures(1));
    let error = builder.build(rig.store(), rig.handler(plain_error)).unwrap_err();
    assert_eq!(error.field(), "circuit_breaker.failures");
}
