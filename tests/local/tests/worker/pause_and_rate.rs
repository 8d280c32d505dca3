//! Tests the pause switch and the rate limit.

use einmal::worker::{Lanes, PauseSwitch, RateLimit};
use einmal::{Context, DedupStore, Failure, OnLate, Policy, Timestamp};

use crate::common::controlled::*;
use crate::common::*;

#[tokio::test]
async fn paused_worker_claims_nothing_stays_ready_and_resumes() {
    for lanes in ALL_LANES {
        let (rig, switch) = (Rig::default(), PauseSwitch::default());
        let (store, builder) = (rig.store(), rig.builder(lanes).pause_switch(switch.clone()));
        let mut running =
            run(builder.stalled_after(MINUTE).build(store.clone(), rig.handler(plain_error)).unwrap());
        switch.pause();
        let handles = push_many(&mut running, "m", 20, 2);
        rig.wait(2 * MINUTE).await;
        assert_degraded(&running, &["paused"]);
        assert_eq!((rig.call_count(), health(&running).reasons.len()), (0, 1));
        assert!(store.get(&key("m0")).await.unwrap().is_none());
        switch.resume();
        rig.settle(&running, &handles).await;
        rig.wait(2 * SECOND).await;
        assert_eq!(health(&running).reasons, [""; 0]);
    }
}

#[tokio::test]
async fn pause_stops_a_lane_between_messages_that_were_claimed_together() {
    let (rig, switch) = (Rig::default(), PauseSwitch::default());
    let builder = rig.builder(Lanes::Partition).pause_switch(switch.clone());
    let pausing = move |_: Context| {
        switch.pause();
        std::future::ready(Ok::<_, Failure>(()))
    };
    let mut running = run(builder.build(rig.store(), pausing).unwrap());
    let _handles = push_many(&mut running, "m", 10, 1);
    rig.wait(5 * SECOND).await;
    running.shutdown.cancel();
    let summary = with_timeout(running.ended()).await.unwrap();
    assert_eq!((summary.ran_ok, summary.unsettled), (1, 9));
}

#[tokio::test]
async fn rate_limit_spaces_runs_and_ignores_duplicates_and_the_time_limit() {
    for lanes in ALL_LANES {
        let rig = Rig::default();
        let policy = Policy::builder().time_limit(SECOND / 100).max_attempts(1).build().unwrap();
        let builder = rig.builder(lanes).policy(policy).rate_limit(RateLimit::per_second(10));
        let mut running = rig.start(builder, plain_error);
        let took = rig.process(&mut running, "m", 31, 3).await;
        assert_eq!(took, 3 * SECOND, "{lanes:?}");
        let took = rig.process(&mut running, "m", 31, 3).await;
        assert!(took <= SECOND / 10, "{lanes:?}: {took:?}");
        let summary = running.worker.summary();
        assert_eq!((summary.ran_ok, summary.duplicate), (31, 31));
    }
}

#[tokio::test]
async fn claimed_message_that_never_reaches_its_handler_does_not_count_against_the_rate_limit() {
    let in_2004 = Some(Timestamp::from_micros(1_100_000_000_000_000));
    for start in [Rig::start, Rig::start_batch] {
        for lanes in ALL_LANES {
            let rig = Rig::default();
            let policy = Policy::builder().on_late(OnLate::DeadLetter).build().unwrap();
            let builder = rig.builder(lanes).policy(policy).rate_limit(RateLimit::per_minute(6));
            let mut running = start(&rig, builder, plain_error);
            let late = running.source.push(delivery(0, "late").with_sent_at(in_2004));
            rig.settle(&running, &[late]).await;
            assert!(rig.process(&mut running, "first", 1, 1).await < 2 * SECOND, "{lanes:?}");
            assert!(rig.process(&mut running, "second", 1, 1).await > 8 * SECOND, "{lanes:?}");
            assert_eq!(rig.dead_ids(), ["late"]);
        }
    }
}

#[tokio::test]
async fn batch_counts_as_its_size_against_the_rate_limit() {
    for lanes in [Lanes::None, Lanes::Partition] {
        let rig = Rig::default();
        let policy = Policy::builder().batch(10, SECOND).build().unwrap();
        let builder = rig.builder(lanes).policy(policy).rate_limit(RateLimit::per_second(5));
        let mut running = rig.start_batch(builder, plain_error);
        assert_eq!(rig.process(&mut running, "m", 30, 1).await, 4 * SECOND, "{lanes:?}");
    }
}

#[tokio::test]
async fn backlog_behind_a_rate_limit_does_not_fail_readiness() {
    let rig = Rig::default();
    let builder = rig.builder(Lanes::None).rate_limit(RateLimit::per_minute(6)).stalled_after(10 * SECOND);
    let mut running = rig.start(builder, plain_error);
    let _handles = push_many(&mut running, "m", 10, 1);
    rig.wait(35 * SECOND).await;
    assert_degraded(&running, &["rate limit"]);
    assert_eq!(rig.call_count(), 4);
}

#[test]
fn rate_of_zero_is_refused() {
    let rig = Rig::default();
    let builder = rig.builder(Lanes::None).rate_limit(RateLimit::per_second(0));
    assert_eq!(builder.build(rig.store(), rig.handler(plain_error)).unwrap_err().field(), "rate_limit");
}
