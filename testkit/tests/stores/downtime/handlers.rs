//! The limits on a message's age in a worker: the deadline, and the check for late messages.

use std::time::Duration;

use einmal::claim::Phase;
use einmal::jobs::{Job, Jobs};
use einmal::{
    Clock, Context, DedupStore, Delivery, Disposition, Failure, Idempotent, OnLate, Policy, Position, Scope,
    Settings, SledConfig, SledStore,
};
use einmal_testkit::{ManualClock, START};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use super::{DAY, HOUR, MINUTE, key};

async fn open(dir: &TempDir, clock: &ManualClock, counts_downtime: bool) -> SledStore {
    let config = SledConfig::builder(dir.path()).clock(clock.shared()).count_downtime(counts_downtime);
    SledStore::open(config.build().unwrap()).await.unwrap()
}

/// Lets the one job fail after the store has run for `time`. Returns whether it has failed permanently.
async fn fail(store: &SledStore, clock: &ManualClock, time: Duration, failure: fn() -> Failure) -> bool {
    fail_with(store, clock, time, failure, Policy::default()).await
}

async fn fail_with(
    store: &SledStore,
    clock: &ManualClock,
    time: Duration,
    failure: fn() -> Failure,
    policy: Policy,
) -> bool {
    let jobs = Jobs::builder(store.clone(), "q").build().unwrap();
    let _ = jobs.in_scope(key("a").scope().clone()).enqueue(Job::new("a", "a")).await.unwrap();
    clock.advance(time);
    let shutdown = CancellationToken::new();
    let stop = shutdown.clone();
    let handler = move |_: Context| {
        stop.cancel();
        async move { Err::<(), _>(failure()) }
    };
    let worker = jobs.worker().policy(policy).handle(handler).unwrap();
    tokio::time::timeout(MINUTE, worker.run(shutdown)).await.expect("the job never ran").unwrap();
    !matches!(store.get(&key("a")).await.unwrap().unwrap().phase, Phase::Released { .. })
}

#[tokio::test]
async fn ignored_downtime_does_not_use_up_the_deadline() {
    for counts in [false, true] {
        let (dir, clock) = (TempDir::new().unwrap(), ManualClock::new());
        let store = open(&dir, &clock, counts).await;
        for _ in 0..5 {
            assert!(!fail(&store, &clock, HOUR, || Failure::retry("x")).await);
        }
        store.close().await.unwrap();
        clock.set_wall(START.after(30 * DAY));
        let store = open(&dir, &clock, counts).await;
        assert_eq!(fail(&store, &clock, 12 * HOUR, || Failure::retry("x")).await, counts);
        assert!(counts || fail(&store, &clock, 2 * HOUR, || Failure::retry("x")).await);
    }
}

#[tokio::test]
async fn job_outlasts_an_unavailable_dependency_unless_a_deadline_is_set() {
    let (dir, clock) = (TempDir::new().unwrap(), ManualClock::new());
    let store = open(&dir, &clock, false).await;
    for _ in 0..6 {
        assert!(!fail(&store, &clock, DAY, || Failure::unavailable("x")).await);
    }
    assert!(!fail(&store, &clock, HOUR, || Failure::retry("x")).await, "the first error is not the last");
    // This is also the default, but only a deadline that is set ends an outage here.
    let policy = Policy::builder().max_age(18 * HOUR).build().unwrap();
    assert!(fail_with(&store, &clock, HOUR, || Failure::unavailable("x"), policy).await);
}

#[tokio::test]
async fn corrected_clock_makes_a_new_message_neither_old_nor_late() {
    for days in [30, -30] {
        let (dir, clock) = (TempDir::new().unwrap(), ManualClock::new());
        let store = open(&dir, &clock, true).await;
        clock.step_wall(days * 86_400);
        let settings = Settings::new(Scope::new("sensors").unwrap())
            .clock(clock.shared())
            .policy(Policy::builder().on_late(OnLate::DeadLetter).build().unwrap())
            .dead_letters(Jobs::builder(store.clone(), "q").build().unwrap());
        let handler = |_: Context| async { Err::<(), _>(Failure::unavailable("x")) };
        let idempotent = Idempotent::new(store, handler, settings).unwrap();
        let delivery = Delivery::new(Position::in_queue("in"), None)
            .with_headers(vec![("message-id".into(), Some("a".into()))])
            .with_sent_at(Some(clock.wall()));
        let disposition = idempotent.process(&delivery, &CancellationToken::new()).await;
        assert!(!matches!(disposition, Disposition::Settle(_)), "{days} days: {disposition:?}");
    }
}
