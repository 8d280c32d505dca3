//! Tests how a worker reports holding dead letters, and that an archived one does not run.

use einmal::operator::Report;
use einmal::outbox::Bound;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use serde_json::json;

use super::*;
use crate::common::controlled::{assert_degraded, health};

fn holds(holds_key: bool) -> DurableRetries {
    // The limit keeps the messages in this volatile store, whether or not keys are held.
    DurableRetries::default().limit(Bound { messages: 100, bytes: 1 << 20 }).dead_letter_holds_key(holds_key)
}

#[tokio::test]
async fn holding_dead_letters_have_their_own_count_and_issue_and_stay_in_the_old_gauges() {
    let recorder = DebuggingRecorder::new();
    let _metrics = metrics::set_default_local_recorder(&recorder);
    let world = World::new();
    world.fail("a1", REJECT);
    world.fail("b1", REJECT);
    world.fail("c1", || Failure::retry_after(60 * SECOND));
    let mut running = world.consumer(Lanes::Key, holds(true));
    for (offset, id) in (0..).zip(["a1", "a2", "a4", "b1", "c1", "c2"]) {
        running.source.push(record(offset, id));
    }
    assert_eq!(world.done_after(45).await, "");
    assert_degraded(&running, &[": 1 retrying", "2 holding dead letters", "3 held"]);
    assert_degraded(&running, &["for an operator: 2 holding dead letters", "2 held"]);

    let snapshot = recorder.snapshotter().snapshot().into_vec();
    for (name, label, expected) in [
        ("einmal_retrying", SCOPE, 3.0),
        ("einmal_held", SCOPE, 3.0),
        ("einmal_holding", SCOPE, 2.0),
        ("einmal_stored", "retry", 1.0),
        ("einmal_stored", "holding", 2.0),
    ] {
        let found = snapshot.iter().find(|(key, ..)| {
            key.key().name() == name && key.key().labels().any(|other| other.value() == label)
        });
        assert_eq!(found.unwrap().3, DebugValue::Gauge(expected.into()), "{name} {label}");
    }

    world.fix();
    assert_eq!(world.done_after(40).await, "c1 c2");
    let reasons = health(&running).reasons;
    assert!(reasons.len() == 1 && !reasons[0].contains("retrying"), "{reasons:?}");
}

#[tokio::test]
async fn holds_that_remain_after_an_opt_out_are_counted_until_an_operator_ends_them() {
    let world = World::new();
    world.fail("a1", REJECT);
    let mut running = world.consumer(Lanes::Key, holds(true));
    running.source.push(record(0, "a1"));
    running.source.push(record(1, "a2"));
    world.done_after(5).await;
    running.kill().await;

    let mut running = world.consumer(Lanes::Key, holds(false));
    running.source.push(record(2, "a4"));
    running.source.push(record(3, "b2"));
    assert_eq!(world.done_after(60).await, "b2");
    let remedies = ["`dead_letter_holds_key`", "`einmal redrive`", "`einmal archive`"];
    assert_degraded(&running, &[&["1 holding dead letter", "2 held"][..], &remedies].concat());

    world.operator.archive(&world.dead_letters().await, &ada()).await.unwrap();
    assert_eq!(world.done_after(30).await, "a2 a4 b2");
    assert_eq!(health(&running).reasons, [""; 0]);
}

#[tokio::test]
async fn running_redrive_skips_a_dead_letter_that_is_archived_before_its_turn() {
    let world = World::new();
    for id in ["a2", "b2", "c2", "d2", "e2"] {
        world.fail(id, REJECT);
    }
    world.enqueue("a2 b2 c2 d2 e2 e4").await;
    let _worker = world.job_worker(holds(true));
    world.done_after(5).await;
    let newest = world.operator.dead_letters(&Filter::default(), 9).await.unwrap().pop().unwrap();
    let id = newest.key.unwrap().id().as_str().to_owned();
    let last = world.operator.select(&Filter { ids: vec![id.clone()], ..Filter::default() }).await.unwrap();

    world.fix();
    world.operator.redrive(&world.dead_letters().await, &RedriveOptions::default(), &ada()).await.unwrap();
    run_until(&world.clock, async || !world.done.lines().is_empty()).await;
    assert_eq!(world.operator.archive(&last, &ada()).await.unwrap(), 1);
    world.done_after(20).await;
    assert_eq!((world.started.count(&id), world.done.lines().len()), (1, 5));
    assert_eq!(world.operator.redrives().await.unwrap()[0].counts.gone, 1);
}

#[test]
fn report_of_0_2_0_is_read_without_its_holding_dead_letters_among_the_retries() {
    let read = |retrying: u64| {
        let report = json!({
            "worker": 1, "process": "p", "host": "h", "pid": 1, "scope": SCOPE, "mode": "enforce", "troubles": [],
            "per_second": 0.0, "in_flight": 0, "waiting": 0, "done": 0, "duplicates": 0, "dead_lettered": 0,
            "retries": {
                "queue": "consumer:orders", "retrying": retrying, "postponed": 0, "held": 2, "oldest_seconds": 30.0,
                "is_estimate": false, "dead_letters": 23,
            },
        });
        let report: Report = serde_json::from_value(report).unwrap();
        let written = serde_json::to_value(&report).unwrap();
        assert_eq!(serde_json::from_value::<Report>(written.clone()).unwrap(), report);
        // 0.2.0 requires these fields.
        for field in ["queue", "retrying", "postponed", "held", "is_estimate"] {
            assert!(!written["retries"][field].is_null(), "{field}");
        }
        report.retries.unwrap().to_string()
    };
    assert_eq!(read(27), "4 retrying, 23 holding dead letters, 2 held");
    assert_eq!(read(23), "0 retrying, 23 holding dead letters (the oldest for 30 s), 2 held");
}
