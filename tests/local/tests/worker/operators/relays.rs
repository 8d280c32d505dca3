//! Tests of what health, metrics and the doctor say about an outbox destination whose messages fail.

use einmal::__private::check_stored_messages;
use einmal::jobs::{Job, Jobs};
use einmal::relay::Undelivered;
use einmal::{Backoff, Timestamp, names};
use einmal_test_support::logs::Logs;
use metrics_util::debugging::DebuggingRecorder;

use super::*;
use crate::common::controlled::MINUTE;
use crate::common::outbox::{RunningRelay, message, run_for, send};
use crate::relay::setup;

#[tokio::test]
async fn failed_messages_of_a_stopped_relay_are_listed_but_not_reported_as_unattended() {
    let recorder = DebuggingRecorder::new();
    let _metrics = metrics::set_default_local_recorder(&recorder);
    let (clock, store, mut destination) = setup();
    destination.policy.backoff = Backoff::doubling(2 * MINUTE, 2 * MINUTE);
    destination.respond_with(|_| Err(Undelivered::failed("out of stock")));
    send(&store, &clock, ["a-1", "a-2", "b-1"].map(message)).await;
    let relay = RunningRelay::for_destination(&store, &clock, &destination);
    run_for(&clock, 5 * SECOND).await;
    relay.shutdown.cancel();
    drive(&clock, relay.task).await.unwrap().unwrap();

    // A job without a worker shows that each check would report an unattended queue.
    let jobs = Jobs::builder(store.clone(), "stranded").clock(clock.shared()).build().unwrap();
    let _ = jobs.enqueue(Job::new("a", "")).await.unwrap();
    let operator = Operator::new(store.clone()).with_clock(clock.shared());
    let settings = settings(&clock, &MemoryDeadLetters::default());
    let succeed = async |_: Context| Ok::<_, Failure>(());
    let neighbour = start(store.clone(), succeed, settings, config(Lanes::Key));
    run_for(&clock, 10 * MINUTE).await;

    let counts = operator.retries("out").await.unwrap().counts;
    assert_eq!((counts.retrying, counts.held), (2, 1));

    let reasons = neighbour.worker.health().read().reasons.join("; ");
    assert!(reasons.contains("jobs:stranded") && !reasons.contains(r#""out""#), "{reasons}");

    let exported = recorder.snapshotter().snapshot().into_vec();
    let has_gauge = |queue: &str| {
        let mut keys = exported.iter().map(|(key, ..)| key.key());
        keys.any(|key| key.name() == names::STORED_OLDEST && key.labels().any(|label| label.value() == queue))
    };
    assert!(has_gauge("jobs:stranded") && !has_gauge("out"));

    let (findings, stranded) = check_stored_messages(&operator, &[]).await.unwrap();
    assert_eq!((findings.len(), stranded), (1, 1), "{findings:?}");
}

#[tokio::test]
async fn restart_of_a_relay_does_not_end_a_backoff() {
    let (clock, store, mut destination) = setup();
    destination.policy.backoff = Backoff::doubling(60 * MINUTE, 60 * MINUTE);
    destination.respond_with(|_| Err(Undelivered::failed("out of stock")));
    send(&store, &clock, ["a-1", "a-2"].map(message)).await;
    for _ in 0..2 {
        let relay = RunningRelay::for_destination(&store, &clock, &destination);
        run_for(&clock, MINUTE).await;
        relay.shutdown.cancel();
        drive(&clock, relay.task).await.unwrap().unwrap();
        assert_eq!(destination.tried(), ["a-1"]);
    }
}

#[tokio::test]
async fn health_issue_and_log_say_when_a_pause_after_retry_after_ends() {
    let logs = Logs::default();
    let _logging = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
    let (clock, store, destination) = setup();
    // 2027-01-15T08:00:30Z.
    clock.set_wall(Timestamp::from_micros(1_800_000_030_000_000));
    destination.respond_with(|_| Err(Undelivered::down("429").retry_after(30 * MINUTE)));
    send(&store, &clock, ["a-1", "b-1"].map(message)).await;
    let relay = RunningRelay::for_destination(&store, &clock, &destination);
    for (minutes, end) in [(10, "2027-01-15T08:30:"), (25, "2027-01-15T09:00:")] {
        run_for(&clock, minutes * MINUTE).await;
        assert!(relay.reasons().contains(end), "{}", relay.reasons());
        assert_eq!(logs.count(&["deliveries are paused", end]), 1, "{}", logs.text());
    }

    destination.respond_with(|_| Ok(()));
    run_for(&clock, 26 * MINUTE).await;
    assert_eq!((destination.confirmed_count(), relay.reasons()), (2, String::new()));
}
