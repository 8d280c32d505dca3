//! Tests of the activity that workers record for charts, and of what a read-only user sees.

use einmal::operator::Period;
use einmal::store::queue::{ListKind, QueueName};
use einmal_testkit::{Fault, Method};

use super::pause::setup;
use super::*;
use crate::common::controlled::*;
use crate::common::outbox::run_for;

/// Returns the successful runs, duplicates, failed attempts and dead letters of the whole period.
async fn totals(operator: &Operator, period: Period) -> [u64; 4] {
    let points = operator.activity(period).await.unwrap().into_iter().flat_map(|activity| activity.points);
    points.fold([0; 4], |[done, duplicates, failed, dead], point| {
        [
            done + point.done,
            duplicates + point.duplicates,
            failed + point.failed_attempts,
            dead + point.dead_lettered,
        ]
    })
}

#[tokio::test]
async fn history_shows_when_failures_began_and_an_idle_worker_writes_nothing() {
    let mut fixture = Fixture::new();
    fixture.set_fixed(true);
    fixture.deliver(["a", "b", "c", "a"]).await;
    run_for(&fixture.clock, 2 * MINUTE).await;
    let writes = fixture.store.faults().calls(Method::SettleMany);
    run_for(&fixture.clock, 15 * MINUTE).await;
    assert_eq!(fixture.store.faults().calls(Method::SettleMany), writes);

    fixture.set_fixed(false);
    let began = fixture.operator.now();
    fixture.deliver(["d", "e"]).await;
    run_for(&fixture.clock, 5 * MINUTE).await;
    assert_eq!(totals(&fixture.operator, Period::Hour).await, [3, 1, 2, 2]);
    let points = fixture.operator.activity(Period::Hour).await.unwrap().remove(0).points;
    let first = points.iter().find(|point| point.failed_attempts > 0).unwrap();
    assert!(points.len() == 60 && began.since(first.at).max(first.at.since(began)) < MINUTE);
}

#[tokio::test]
async fn current_minute_is_counted_once_while_watched_and_is_stored_at_shutdown() {
    let mut fixture = Fixture::new();
    fixture.deliver(["a"]).await;
    // The first write of the history is applied, but reported as failed.
    let faults = fixture.store.faults();
    faults.at(Method::SettleMany, 1, Fault::ErrorAfter);
    run_for(&fixture.clock, MINUTE).await;
    assert_eq!(faults.injected(Method::SettleMany, Fault::ErrorAfter), 1);
    fixture.deliver(["b"]).await;
    for _ in 0..90 {
        drive(&fixture.clock, fixture.operator.workers()).await.unwrap();
        assert_eq!(totals(&fixture.operator, Period::Hour).await, [0, 0, 2, 2]);
        run_for(&fixture.clock, SECOND).await;
    }
    fixture.deliver(["c"]).await;
    fixture.running().shutdown.cancel();
    with_timeout(fixture.running.take().unwrap().ended()).await.unwrap();
    assert_eq!(totals(&fixture.operator, Period::Hour).await, [0, 0, 3, 3]);
}

#[tokio::test]
async fn history_of_many_workers_stays_small_and_exact() {
    let (rig, store, operator) = setup();
    let start = |_| run(rig.builder(Lanes::None).build(store.clone(), rig.handler(plain_error)).unwrap());
    let (mut workers, table): (Vec<_>, _) =
        ((0..5).map(start).collect(), QueueName::new("einmal:history").unwrap());
    for round in 1..=160 {
        for (index, worker) in workers.iter_mut().enumerate() {
            rig.process(worker, &format!("{round}-{index}-"), 1, 1).await;
        }
        for time in [MINUTE, 14 * MINUTE] {
            rig.clock.advance(time);
            run_until_idle().await;
        }
        let [done, ..] = totals(&operator, Period::Day).await;
        assert!(
            if round < 95 { done == 5 * round } else { (5 * 95..=5 * 96).contains(&done) },
            "{round}: {done}"
        );
        let rows = store.queue().unwrap().list(&table, ListKind::Dead, None, 1000).await.unwrap().entries;
        assert!(rows.len() <= 10 && rows.iter().all(|row| row.body.len() < 2500), "{round}: {rows:?}");
    }
}

#[tokio::test]
async fn user_who_cannot_write_sees_busy_workers_and_the_history() {
    let mut fixture = Fixture::new();
    let read_only = FaultyStore::new(fixture.store.inner().clone());
    (1..100).for_each(|call| read_only.faults().at(Method::SettleMany, call, Fault::ErrorBefore));
    let reader = Operator::new(read_only).with_clock(fixture.clock.shared());
    fixture.deliver(["a"]).await;
    run_for(&fixture.clock, MINUTE).await;
    let status = reader.worker_status().await.unwrap();
    assert_eq!((status.is_live, status.reports[0].dead_lettered), (false, 1));
    assert_eq!(totals(&reader, Period::Day).await, [0, 0, 1, 1]);
    assert_eq!(reader.overview().await.unwrap().queues.len(), 1);

    run_for(&fixture.clock, 2 * MINUTE).await;
    assert_eq!(reader.workers().await.unwrap(), []);
    drive(&fixture.clock, fixture.operator.workers()).await.unwrap();
    run_for(&fixture.clock, 20 * SECOND).await;
    let status = drive(&fixture.clock, reader.worker_status()).await.unwrap();
    assert_eq!((status.is_live, status.reports.len()), (true, 1));
}
