//! Tests of pausing a scope through the store, and of the status that workers report.

use einmal::Scope;
use einmal::jobs::{Job, Jobs};
use einmal::operator::{RedriveState, Report};
use einmal::worker::{CircuitBreaker, PauseSwitch, RateLimit};
use einmal_testkit::{Fault, Method};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::common::controlled::*;
use crate::common::outbox::{run_for, run_until};

fn paused_scope() -> Scope {
    Scope::new(SCOPE).unwrap()
}

pub(super) fn setup() -> (Rig, FaultyStore<MemoryStore>, Operator) {
    let rig = Rig::default();
    let store = rig.store();
    let operator = Operator::new(store.clone()).with_clock(rig.clock.shared());
    (rig, FaultyStore::new(store), operator)
}

#[tokio::test]
async fn pause_holds_running_and_later_workers_until_it_is_resumed() {
    for lanes in ALL_LANES {
        let (rig, store, operator) = setup();
        let mut first = run(rig.builder(lanes).build(store.clone(), rig.handler(plain_error)).unwrap());
        operator.pause(&Scope::new("other").unwrap(), &ada()).await.unwrap();
        rig.process(&mut first, "before", 1, 1).await;
        for is_new in [true, false] {
            assert_eq!(operator.pause(&paused_scope(), &ada()).await.unwrap(), is_new);
        }
        rig.wait(2 * SECOND).await;
        store.faults().at(Method::Get, 1, Fault::ErrorBefore);
        let builder = rig.builder(lanes).rate_limit(RateLimit::per_second(1000));
        let mut later = run(builder.build(store.clone(), rig.handler(plain_error)).unwrap());
        let handles = [push_many(&mut first, "a", 10, 2), push_many(&mut later, "b", 10, 2)];
        rig.wait(2 * MINUTE).await;
        assert_degraded(&first, &["einmal resume"]);
        assert_eq!((rig.call_count(), health(&first).reasons.len()), (1, 1));

        for was_paused in [true, false] {
            assert_eq!(operator.resume(&paused_scope(), &ada()).await.unwrap(), was_paused);
        }
        rig.settle(&first, &handles[0]).await;
        rig.settle(&later, &handles[1]).await;
        assert_eq!((rig.call_count(), operator.pauses().await.unwrap().len()), (21, 1));
        let actions: Vec<_> =
            operator.audit(10).await.unwrap().into_iter().map(|entry| entry.action).collect();
        assert_eq!(actions, ["resume", "pause", "pause"]);
    }
}

#[tokio::test]
async fn pause_and_the_programs_switch_do_not_lift_each_other() {
    let ((rig, store, operator), switch) = (setup(), PauseSwitch::default());
    let builder = rig.builder(Lanes::None).pause_switch(switch.clone());
    switch.pause();
    let mut running = run(builder.build(store, rig.handler(plain_error)).unwrap());
    let _handles = push_many(&mut running, "m", 3, 1);
    let state = async || {
        rig.wait(3 * SECOND).await;
        let report = drive(&rig.clock, operator.workers()).await.unwrap().remove(0);
        (report.paused, report.paused_by_program, rig.call_count())
    };
    operator.pause(&paused_scope(), &ada()).await.unwrap();
    assert_eq!(state().await, (true, true, 0));
    switch.resume();
    assert_eq!(state().await, (true, false, 0));
    switch.pause();
    operator.resume(&paused_scope(), &ada()).await.unwrap();
    assert_eq!(state().await, (false, true, 0));
    switch.resume();
    assert_eq!(state().await, (false, false, 3));
}

#[tokio::test]
async fn worker_whose_source_has_ended_still_sees_the_resume() {
    let (rig, store, operator) = setup();
    operator.pause(&paused_scope(), &ada()).await.unwrap();
    let mut running = run(rig.builder(Lanes::Key).build(store, rig.handler(plain_error)).unwrap());
    let _handles = push_many(&mut running, "m", 3, 1);
    running.source.end();
    rig.wait(MINUTE).await;
    assert_eq!(rig.call_count(), 0);
    operator.resume(&paused_scope(), &ada()).await.unwrap();
    rig.wait(3 * SECOND).await;
    assert_eq!(rig.call_count(), 3);
}

#[tokio::test]
async fn paused_job_queue_runs_nothing() {
    let (rig, store, operator) = setup();
    let jobs = Jobs::builder(store, "q").clock(rig.clock.shared()).build().unwrap();
    let scope = Scope::new(jobs.name()).unwrap();
    operator.pause(&scope, &ada()).await.unwrap();
    jobs.enqueue(Job::new("a", "")).await.unwrap();
    let worker = jobs.worker().handle(rig.handler(plain_error)).unwrap();
    tokio::spawn(async move { worker.run(CancellationToken::new()).await });
    rig.wait(10 * SECOND).await;
    assert!(rig.call_count() == 0 && operator.pauses().await.unwrap()[0].holds_queue(jobs.name()));
    operator.resume(&scope, &ada()).await.unwrap();
    run_until(&rig.clock, async || rig.call_count() == 1).await;
}

#[tokio::test]
async fn redrive_during_a_pause_can_be_stopped_without_effect_or_runs_after_the_resume() {
    let mut fixture = Fixture::new();
    fixture.deliver(ids(5)).await;
    fixture.set_fixed(true);
    fixture.operator.pause(&paused_scope(), &ada()).await.unwrap();
    let mistake = fixture.start_redrive(&fixture.select_all().await, RedriveOptions::default()).await;
    run_for(&fixture.clock, 10 * SECOND).await;
    fixture.operator.stop_redrive(&fixture.redrive_status(&mistake).await, &ada()).await.unwrap();
    let stopped = fixture.wait_for_end(&mistake).await;
    assert_eq!(
        (stopped.state, stopped.counts.left, fixture.dead_letters().await.len()),
        (RedriveState::Stopped, 5, 5)
    );

    let id = fixture.start_redrive(&fixture.select_all().await, RedriveOptions::default()).await;
    run_for(&fixture.clock, 10 * SECOND).await;
    fixture.assert_effects(&[]);
    fixture.operator.resume(&paused_scope(), &ada()).await.unwrap();
    fixture.wait_for_end(&id).await;
    fixture.assert_effects(&ids(5));
}

#[tokio::test]
async fn reports_show_the_open_breaker_and_the_lag() {
    let (rig, store, operator) = setup();
    let builder = rig.builder(Lanes::None).circuit_breaker(CircuitBreaker::default());
    let mut running = run(builder.build(store.clone(), rig.handler(plain_error)).unwrap());
    rig.set_down(true);
    let (began, _handles) = (operator.now(), push_many(&mut running, "m", 30, 1));
    running.worker.health().set_lag(Some(7), false);
    rig.wait(MINUTE).await;
    let [mut report]: [Report; 1] = drive(&rig.clock, operator.workers()).await.unwrap().try_into().unwrap();
    let breaker = report.breaker.clone().unwrap();
    assert!(
        breaker.error.contains("connection refused") && breaker.since.since(began) < 10 * SECOND,
        "{breaker:?}"
    );
    let mut unknown = report.clone();
    unknown.lag = None;
    assert_eq!(
        (Report::total_lag([&report, &report, &unknown]), Report::total_lag([&unknown])),
        (Some(14), None)
    );
    report.lag_is_shared = true;
    assert_eq!(Report::total_lag([&report, &report]), Some(7));
}
